//! Uses one key as fast as its server allows, and measures how far that moves its tokens.

use std::time::Duration;

use pawl_lock::backend::{AcquireRequest, AcquireResponse, RenewRequest, RenewResponse};

use super::{BackendHandle, expect_response, renew_request};

/// Gets 90 tokens for the key of `new_attempt`, in turn with an acquire, with the acquire in a
/// release, and with a renewal. At 30,000 grants a second, that would take 3 ms. Returns the time
/// between the first token and the last.
///
/// # Panics
/// If the fencing tokens of one are not all above those of the previous one.
pub async fn use_key_rapidly(
    sidecar: &BackendHandle,
    new_attempt: impl Fn() -> AcquireRequest,
) -> Duration {
    let mut tokens = Vec::new();
    for _ in 0..30 {
        let (first, second) = (new_attempt(), new_attempt());
        let acquired = sidecar.acquire_until_granted(&first).await.token;

        let response = sidecar
            .release_with_next(&first, acquired, second.clone())
            .await;
        let Some(AcquireResponse::Granted(next)) = response.next else {
            panic!("the next attempt was not granted: {response:?}");
        };

        let renewal = RenewRequest {
            needs_new_token: true,
            ..renew_request(&second, next.token)
        };
        let response = expect_response("renew", sidecar.backend.renew(&renewal)).await;
        let RenewResponse::Extended {
            token: Some(renewed),
            ..
        } = response
        else {
            panic!("the renewal returned no new token: {response:?}");
        };

        sidecar.expect_released(&second, renewed).await;
        tokens.extend([acquired, next.token, renewed]);
    }

    for [earlier, later] in tokens.array_windows() {
        let last_of_earlier = (0..).map_while(|n| earlier.fencing_token(n)).last();
        assert!(
            last_of_earlier < later.fencing_token(0),
            "{later} after {earlier}"
        );
    }
    Duration::from_millis(tokens[tokens.len() - 1].millis() - tokens[0].millis())
}
