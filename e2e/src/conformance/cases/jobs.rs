//! The features that jobs use: the marks of completed runs, and `minHold`.

use std::time::Duration;

use pawl_lock::{
    BackendToken, Deadline, FencingToken, Key,
    backend::{AcquireRequest, NewMark, ReleaseRequest, RenewResponse},
};
use tokio::time::Instant;

use crate::{
    conformance::{CaseContext, context::SHORT_TTL},
    harness::{BackendHandle, LONG_TTL, TIMEOUT, expect_response, release_request, wait_for},
};

fn new_mark(hold: &AcquireRequest, token: BackendToken, keep_for: Duration) -> NewMark {
    // Any lease of the hold will do.
    let lease_number = 7;

    NewMark {
        hold: hold.hold,
        token: token
            .fencing_token(lease_number)
            .expect("a hold has room for this many leases"),
        keep_for,
    }
}

/// Writes the `new` mark, if there is one, and returns the token of the key's current mark.
async fn call_mark(
    sidecar: &BackendHandle,
    key: &Key,
    new: Option<NewMark>,
) -> Option<FencingToken> {
    let mark = expect_response("mark", sidecar.backend.mark(key, new)).await?;
    assert!(mark.age < LONG_TTL, "{mark:?}");
    Some(mark.token)
}

/// Returns the token of the key's current mark, without writing one.
async fn read_mark(sidecar: &BackendHandle, key: &Key) -> Option<FencingToken> {
    call_mark(sidecar, key, None).await
}

/// Other sidecars see a mark immediately, and also after the release. A mark belongs to one key and
/// does not block acquires.
pub async fn a_mark_outlasts_its_hold_and_plain_locks_ignore_it(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let (key, hold, token) = cx.hold_new_key(&a).await;
    let new = new_mark(&hold, token, LONG_TTL);
    assert_eq!(read_mark(&b, &key).await, None);

    // Writing the mark again changes nothing.
    for _ in 0..2 {
        assert_eq!(call_mark(&a, &key, Some(new)).await, Some(new.token));
    }
    assert_eq!(read_mark(&b, &key).await, Some(new.token));

    a.expect_released(&hold, token).await;
    drop(a);

    let plain = cx.attempt(&key, &b.profile());
    let granted = b.acquire_when_free(&plain, TIMEOUT).await;
    b.expect_released(&plain, granted.token).await;

    assert_eq!(read_mark(&cx.sidecar().await, &key).await, Some(new.token));
    assert_eq!(read_mark(&b, &cx.new_key()).await, None);
}

/// A mark that arrives after its hold has ended is not written, whether the key is free or has a
/// new holder.
pub async fn only_the_holder_writes_a_mark(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let (key, hold, token) = cx.hold_new_key(&a).await;
    let late_mark = Some(new_mark(&hold, token, LONG_TTL));

    a.expect_released(&hold, token).await;
    assert_eq!(call_mark(&a, &key, late_mark).await, None);

    b.acquire_when_free(&cx.attempt(&key, &b.profile()), TIMEOUT)
        .await;
    assert_eq!(call_mark(&a, &key, late_mark).await, None);
    assert_eq!(read_mark(&b, &key).await, None);
}

/// A mark expires after the time for which it is to be kept, and no earlier.
pub async fn a_mark_expires(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let (key, hold, token) = cx.hold_new_key(&a).await;

    let requested_at = Instant::now();
    call_mark(&a, &key, Some(new_mark(&hold, token, SHORT_TTL))).await;
    a.expect_released(&hold, token).await;

    wait_for("the mark to expire")
        .within(SHORT_TTL + TIMEOUT)
        .every(Duration::from_millis(50))
        .until(async || read_mark(&b, &key).await.is_none())
        .await;
    assert!(requested_at.elapsed() + Deadline::GRANULARITY >= SHORT_TTL);
}

/// After an early release, the key stays closed for the remaining `minHold` rather than for the
/// ttl, even if the releasing sidecar is gone. A renewal does not extend that time, and no lock
/// delay follows it. Afterwards a single try-lock gets the key, even from a sidecar that has never
/// seen that key.
pub async fn a_key_stays_closed_for_its_remaining_min_hold(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let release_early = async |hold: &AcquireRequest, token| {
        let request = ReleaseRequest {
            remaining_min_hold: SHORT_TTL,
            ..release_request(hold, token)
        };
        let released = expect_response("release", a.backend.release(&request)).await;
        assert!(released.was_owner);
    };

    let (unseen_key, hold, token) = cx.hold_new_key(&a).await;
    release_early(&hold, token).await;

    let (key, hold, token) = cx.hold_new_key(&a).await;
    a.renew(&hold, token).await;
    let requested_at = Instant::now();
    release_early(&hold, token).await;
    assert_eq!(a.renew(&hold, token).await, RenewResponse::NotOwner);
    drop(a);

    let next = |key| AcquireRequest {
        lock_delay: LONG_TTL,
        ..cx.attempt(key, &b.profile())
    };
    let granted = b.acquire_when_free(&next(&key), SHORT_TTL + TIMEOUT).await;
    assert!(requested_at.elapsed() + Deadline::GRANULARITY >= SHORT_TTL);
    assert!(granted.token > token);
    b.expect_granted(&next(&unseen_key)).await;
}
