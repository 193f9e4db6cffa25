//! The tokens of a key (invariant: Increasing tokens).

use std::time::Duration;

use pawl_lock::{
    BackendToken,
    backend::{AcquireRequest, ReleaseRequest, RenewRequest, RenewResponse},
    lease::LockMode,
    mark::MarkResponse,
};
use tokio::time::Instant;

use crate::{
    conformance::{
        CaseContext,
        context::{SHORT_TTL, require_queue},
    },
    harness::{
        AcquireRequestExt as _, BackendHandle, LONG_TTL, TIMEOUT, acquire_request, done_request,
        expect_response, forget_request, release_request, renew_request, use_key_rapidly,
    },
};

/// A repeated acquire returns the original token, so a sidecar can recover from a lost response.
pub async fn a_repeated_acquire_returns_the_same_token(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    for mode in [LockMode::Exclusive, LockMode::Shared] {
        let key = cx.new_key();
        let hold = cx.attempt(&key, &a.profile()).with_mode(mode);

        let first = a.expect_granted(&hold).await.token;
        let second = a.expect_granted(&hold).await.token;
        assert_eq!(first, second, "{mode}");
        assert_eq!(b.inspect(&key).await.holders.len(), 1, "{mode}");
        a.expect_released(&hold, first).await;
    }
}

/// Tokens increase even when one sidecar acquires and releases a key in quick succession.
pub async fn tokens_increase_from_hold_to_hold(cx: &CaseContext) {
    let a = cx.sidecar().await;
    let key = cx.new_key();

    let mut last = None;
    for _ in 0..200 {
        let hold = cx.attempt(&key, &a.profile());
        let token = a.expect_granted(&hold).await.token;
        assert!(Some(token) > last, "{token} after {last:?}");
        last = Some(token);
        a.expect_released(&hold, token).await;
    }
}

/// A busy key's tokens advance no faster than the clock, unless it has over 30,000 grants a second.
pub async fn tokens_keep_to_the_clock_on_a_busy_key(cx: &CaseContext) {
    let a = cx.sidecar().await;
    for mode in [LockMode::Exclusive, LockMode::Shared] {
        let key = cx.new_key();
        let start = Instant::now();

        let advance = use_key_rapidly(&a, || cx.attempt(&key, &a.profile()).with_mode(mode)).await;

        // The last token may be in the next millisecond, and both ends are rounded down.
        let limit = start.elapsed() + Duration::from_millis(3);
        assert!(advance <= limit, "{mode}: {advance:?} within {limit:?}");
    }
}

/// Tokens increase across sidecars, releases, crashes and new connections.
pub async fn tokens_increase_across_sidecars_and_expiry(cx: &CaseContext) {
    let key = cx.new_key();
    let mut last: Option<BackendToken> = None;
    let mut assert_increases = |token: BackendToken| {
        assert!(Some(token) > last, "{token} after {last:?}");
        last = Some(token);
    };

    for _ in 0..3 {
        let [a, b] = cx.sidecars().await;
        let hold = cx.attempt(&key, &a.profile());
        let token = a
            .acquire_when_free(&hold, TIMEOUT + cx.capabilities().max_expiry_delay)
            .await
            .token;
        assert_increases(token);
        a.expect_released(&hold, token).await;

        let left_to_expire = cx
            .attempt(&key, &b.profile())
            .with_ttl(SHORT_TTL.max(b.profile().min_ttl.as_duration()));
        assert_increases(b.expect_granted(&left_to_expire).await.token);
    }
}

/// Each shared holder has its own token, larger than all earlier ones.
pub async fn shared_tokens_are_unique_and_increase(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let key = cx.new_key();

    let mut last = None;
    for _ in 0..10 {
        for sidecar in [&a, &b] {
            let hold = cx.attempt(&key, &a.profile()).with_mode(LockMode::Shared);
            let token = sidecar.expect_granted(&hold).await.token;
            assert!(Some(token) > last, "{token} after {last:?}");
            last = Some(token);
        }
    }
}

/// A renewal that requests a new token gets one that is larger than all tokens granted in the
/// meantime, and the hold keeps that token.
pub async fn a_renewal_can_request_a_new_token(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    for mode in [LockMode::Shared, LockMode::Exclusive] {
        let key = cx.new_key();
        let attempt_at =
            |sidecar: &BackendHandle| cx.attempt(&key, &sidecar.profile()).with_mode(mode);
        let hold = attempt_at(&a);
        let mut current = a.expect_granted(&hold).await.token;
        let mut last = current;

        for _ in 0..5 {
            if mode == LockMode::Shared {
                let other = attempt_at(&b);
                let token = b.expect_granted(&other).await.token;
                assert!(token > last, "{token} after {last}");
                last = token;
            }

            let request = RenewRequest {
                needs_new_token: true,
                ..renew_request(&hold, current)
            };
            let renewed = a.backend.renew(&request).await;
            let Ok(RenewResponse::Extended {
                token: Some(token), ..
            }) = renewed
            else {
                panic!("{mode}: the renewal returned no new token: {renewed:?}");
            };
            assert!(token > last, "{mode}: {token} after {last}");
            assert_eq!(
                a.expect_granted(&hold).await.token,
                token,
                "{mode}: read back"
            );
            current = token;
            last = token;
        }

        a.expect_released(&hold, current).await;
    }
}

/// A server that has lost a hold may grant the same id again, from its queue. A call with the
/// earlier grant's token must not act on the new one.
pub async fn a_call_for_another_grant_has_no_effect(cx: &CaseContext) {
    let a = cx.sidecar().await;
    require_queue(&a.profile());
    let (_, hold, token) = cx.hold_new_key(&a).await;
    let earlier = BackendToken::try_new(token.millis() - 1).expect("tokens follow the clock");

    assert_other_grant_has_no_effect(&a, &hold, token, earlier).await;
}

/// Makes every call for `hold` with the token `earlier`, and then releases it with its own `token`.
pub async fn assert_other_grant_has_no_effect(
    a: &BackendHandle,
    hold: &AcquireRequest,
    token: BackendToken,
    earlier: BackendToken,
) {
    assert_eq!(a.renew(hold, earlier).await, RenewResponse::NotOwner);
    let done = done_request(hold, earlier, "monday", LONG_TTL);
    for change in [done, forget_request(hold, earlier)] {
        assert_eq!(a.change_mark(&change).await, MarkResponse::NotOwner);
    }

    let next = Some(acquire_request(hold.key.as_str()));
    for (remaining_min_hold, next) in [
        (LONG_TTL, None),
        (Duration::ZERO, None),
        (Duration::ZERO, next),
    ] {
        let release = ReleaseRequest {
            next,
            remaining_min_hold,
            ..release_request(hold, earlier)
        };
        let released = expect_response("release", a.backend.release(&release)).await;
        assert!(!released.was_owner);
        assert_eq!(a.inspect(&hold.key).await.holders[0].token, Some(token));
    }

    a.expect_released(hold, token).await;
}
