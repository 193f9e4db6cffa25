//! Releasing holds and abandoning attempts.

use std::{task::Poll, time::Duration};

use pawl_lock::{
    backend::{AcquireRequest, AcquireResponse},
    lease::LockMode,
};
use rand::RngExt as _;

use crate::{
    conformance::{CaseContext, context::require_queue},
    harness::AcquireRequestExt as _,
};

/// Only the holder's id can release the hold.
pub async fn release_with_another_id_does_nothing(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    for mode in [LockMode::Exclusive, LockMode::Shared] {
        let key = cx.new_key();
        let hold = cx.attempt(&key, &a.profile()).with_mode(mode);
        let token = a.expect_granted(&hold).await.token;

        let forged = AcquireRequest {
            hold: cx.new_hold_id(),
            ..hold.clone()
        };
        assert!(!b.release(&forged, token).await.was_owner);
        b.expect_busy(&cx.attempt(&key, &b.profile())).await;

        a.expect_released(&hold, token).await;
    }
}

/// A repeated release changes nothing, even if another attempt holds the key.
pub async fn a_second_release_finds_no_hold(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let (key, hold, token) = cx.hold_new_key(&a).await;
    a.expect_released(&hold, token).await;

    assert!(!a.release(&hold, token).await.was_owner);

    let other = cx.attempt(&key, &b.profile());
    let other_token = b.expect_granted(&other).await.token;
    assert!(!a.release(&hold, token).await.was_owner);

    b.expect_released(&other, other_token).await;
}

/// If nobody else waits, the response to the release grants the next attempt, in either mode.
pub async fn release_grants_the_next_attempt_in_the_same_call(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let key = cx.new_key();
    let mut hold = cx.attempt(&key, &a.profile());
    let mut token = a.expect_granted(&hold).await.token;

    for mode in [LockMode::Exclusive, LockMode::Shared, LockMode::Exclusive] {
        let next = cx
            .attempt(&key, &a.profile())
            .with_mode(mode)
            .queued_with_age(Duration::from_millis(30));

        let released = a.release_with_next(&hold, token, next.clone()).await;
        assert!(released.was_owner);
        let Some(AcquireResponse::Granted(granted)) = released.next else {
            panic!("{mode}: {:?}", released.next);
        };
        assert!(granted.token > token, "{} after {token}", granted.token);
        b.expect_busy(&cx.attempt(&key, &b.profile())).await;

        hold = next;
        token = granted.token;
    }

    a.expect_released(&hold, token).await;
}

/// The next attempt queues behind an older waiter of another sidecar.
pub async fn release_queues_the_next_attempt_behind_older_waiters(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    require_queue(&a.profile());

    let (key, hold, token) = cx.hold_new_key(&a).await;
    let remote = cx.waiter(&key, &b.profile(), Duration::from_secs(5));
    b.expect_busy(&remote).await;

    let next = cx.waiter(&key, &a.profile(), Duration::ZERO);
    let released = a.release_with_next(&hold, token, next.clone()).await;
    assert!(released.was_owner);
    assert!(
        matches!(released.next, Some(AcquireResponse::Busy(_))),
        "{:?}",
        released.next
    );

    let remote_token = b.expect_granted(&remote).await.token;
    a.expect_busy(&next).await;
    b.expect_released(&remote, remote_token).await;
    a.expect_granted(&next).await;
}

/// A release after the hold was lost still acquires for the next attempt.
pub async fn release_of_a_lost_hold_still_grants_the_next_attempt(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let (key, hold, token) = cx.hold_new_key(&a).await;
    a.expect_released(&hold, token).await;

    let next = cx.attempt(&key, &a.profile());
    let released = a.release_with_next(&hold, token, next).await;
    assert!(!released.was_owner);
    assert!(
        matches!(released.next, Some(AcquireResponse::Granted(_))),
        "{:?}",
        released.next
    );

    b.expect_busy(&cx.attempt(&key, &b.profile())).await;
}

/// Abandoning an attempt that the server has never seen settles it, and affects no other hold.
pub async fn abandon_of_an_unknown_attempt_settles(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let key = cx.new_key();
    a.abandon_until_settled(&cx.attempt(&key, &a.profile()))
        .await;

    let hold = cx.attempt(&key, &b.profile());
    let token = b.expect_granted(&hold).await.token;
    a.abandon_until_settled(&cx.attempt(&key, &a.profile()))
        .await;
    b.expect_released(&hold, token).await;
}

/// Abandoning a hold frees its key immediately, without a lock delay.
pub async fn abandon_releases_a_hold(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    for mode in [LockMode::Exclusive, LockMode::Shared] {
        let key = cx.new_key();
        let hold = cx.attempt(&key, &a.profile()).with_mode(mode);

        a.expect_granted(&hold).await;
        a.abandon_until_settled(&hold).await;

        let next = AcquireRequest {
            lock_delay: Duration::from_mins(1),
            ..cx.attempt(&key, &b.profile())
        };
        b.expect_granted(&next).await;
    }
}

/// The queue entry of an abandoned attempt no longer blocks others.
pub async fn abandon_removes_a_queue_entry(cx: &CaseContext) {
    let [a, b, c] = cx.sidecars().await;
    require_queue(&a.profile());

    let (key, hold, token) = cx.hold_new_key(&a).await;
    let waiting = cx.waiter(&key, &b.profile(), Duration::ZERO);
    b.expect_busy(&waiting).await;
    assert_eq!(c.inspect(&key).await.waiters, 1);

    b.abandon_until_settled(&waiting).await;
    assert_eq!(c.inspect(&key).await.waiters, 0);

    a.expect_released(&hold, token).await;
    c.expect_granted(&cx.attempt(&key, &c.profile())).await;
}

/// Acquires are cancelled at random points and then abandoned. Once an attempt is settled, its key
/// stays free.
pub async fn no_call_takes_effect_after_an_abandon_has_settled(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    for round in 0..100 {
        let key = cx.new_key();
        let attempt = cx.attempt(&key, &a.profile());

        // Cancel the acquire after its first poll, or after a random delay.
        {
            let mut call = a.backend.acquire(&attempt);
            let cancel_after = Duration::from_micros(rand::rng().random_range(0..600));
            if round % 3 == 0 {
                let _: Poll<_> = futures::poll!(&mut call);
            } else {
                drop(tokio::time::timeout(cancel_after, &mut call).await);
            }
        }

        a.abandon_until_settled(&attempt).await;

        let other = cx.attempt(&key, &b.profile());
        let token = b.expect_granted(&other).await.token;
        b.expect_released(&other, token).await;
        assert!(
            b.inspect(&key).await.holders.is_empty(),
            "a late call acquired the key"
        );
    }
}
