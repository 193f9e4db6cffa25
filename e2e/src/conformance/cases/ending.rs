//! Release and abandonment.

use std::{task::Poll, time::Duration};

use pawl_lock::{
    backend::{AcquireRequest, AcquireResponse},
    lease::LockMode,
};
use rand::RngExt as _;

use crate::conformance::{
    Bed,
    bed::{needs_queue, waits},
};

/// Only the holder's id can release the hold.
pub async fn release_by_another_id_does_nothing(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    for mode in [LockMode::Exclusive, LockMode::Shared] {
        let key = bed.key();
        let hold = AcquireRequest {
            mode,
            ..bed.attempt(&key, &a.profile())
        };
        let token = a.take(&hold).await.token;
        let forged = AcquireRequest {
            hold: bed.id(),
            ..hold.clone()
        };
        assert!(!b.let_go(&forged, token, None).await.was_owner);
        b.refused(&bed.attempt(&key, &b.profile())).await;
        a.release(&hold, token).await;
    }
}

/// A repeated release changes nothing, even if another attempt holds the key.
pub async fn a_second_release_finds_no_hold(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    let (key, hold, token) = bed.held_by(&a).await;
    a.release(&hold, token).await;
    assert!(!a.let_go(&hold, token, None).await.was_owner);
    let other = bed.attempt(&key, &b.profile());
    let others = b.take(&other).await.token;
    assert!(!a.let_go(&hold, token, None).await.was_owner);
    b.release(&other, others).await;
}

/// Without other waiters, the answer to the release grants the next attempt, in either mode.
pub async fn release_takes_the_next_in_the_same_step(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    let key = bed.key();
    let mut hold = bed.attempt(&key, &a.profile());
    let mut token = a.take(&hold).await.token;
    for mode in [LockMode::Exclusive, LockMode::Shared, LockMode::Exclusive] {
        let next = AcquireRequest {
            mode,
            queue_entry: waits(Duration::from_millis(30)),
            ..bed.attempt(&key, &a.profile())
        };
        let released = a.let_go(&hold, token, Some(next.clone())).await;
        assert!(released.was_owner);
        let Some(AcquireResponse::Granted(granted)) = released.next else {
            panic!("{mode}: {:?}", released.next);
        };
        assert!(granted.token > token, "{} after {token}", granted.token);
        b.refused(&bed.attempt(&key, &b.profile())).await;
        (hold, token) = (next, granted.token);
    }
    a.release(&hold, token).await;
}

/// The next attempt queues behind an older waiter of another sidecar.
pub async fn release_leaves_the_next_in_its_place(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    needs_queue(&a.profile());
    let (key, hold, token) = bed.held_by(&a).await;
    let remote = bed.waiter(&key, &b.profile(), Duration::from_secs(5));
    b.refused(&remote).await;
    let next = bed.waiter(&key, &a.profile(), Duration::ZERO);
    let released = a.let_go(&hold, token, Some(next.clone())).await;
    assert!(released.was_owner);
    assert!(
        matches!(released.next, Some(AcquireResponse::Busy(_))),
        "{:?}",
        released.next
    );
    let remotes = b.take(&remote).await.token;
    a.refused(&next).await;
    b.release(&remote, remotes).await;
    a.take(&next).await;
}

/// A release after the hold was lost still acquires for the next attempt.
pub async fn a_next_attempt_follows_even_a_lost_hold(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    let (key, hold, token) = bed.held_by(&a).await;
    a.release(&hold, token).await;
    let next = bed.attempt(&key, &a.profile());
    let released = a.let_go(&hold, token, Some(next)).await;
    assert!(!released.was_owner);
    assert!(
        matches!(released.next, Some(AcquireResponse::Granted(_))),
        "{:?}",
        released.next
    );
    b.refused(&bed.attempt(&key, &b.profile())).await;
}

/// An unknown attempt can be abandoned, which settles it.
pub async fn abandon_of_an_unknown_attempt_settles(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    let key = bed.key();
    a.abandon(&bed.attempt(&key, &a.profile())).await;
    let hold = bed.attempt(&key, &b.profile());
    let token = b.take(&hold).await.token;
    a.abandon(&bed.attempt(&key, &a.profile())).await;
    b.release(&hold, token).await;
}

/// An abandoned hold is free at once.
pub async fn abandon_ends_a_hold(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    for mode in [LockMode::Exclusive, LockMode::Shared] {
        let key = bed.key();
        let hold = AcquireRequest {
            mode,
            ..bed.attempt(&key, &a.profile())
        };
        a.take(&hold).await;
        a.abandon(&hold).await;
        let next = AcquireRequest {
            lock_delay: Duration::from_mins(1),
            ..bed.attempt(&key, &b.profile())
        };
        b.take(&next).await;
    }
}

/// An abandoned place does not block others.
pub async fn abandon_gives_up_a_place(bed: &Bed) {
    let [a, b, c] = bed.sidecars().await;
    needs_queue(&a.profile());
    let (key, hold, token) = bed.held_by(&a).await;
    let waiting = bed.waiter(&key, &b.profile(), Duration::ZERO);
    b.refused(&waiting).await;
    assert_eq!(c.inspect(&key).await.waiters, 1);
    b.abandon(&waiting).await;
    assert_eq!(c.inspect(&key).await.waiters, 0);
    a.release(&hold, token).await;
    c.take(&bed.attempt(&key, &c.profile())).await;
}

/// Calls are dropped at random points and abandoned. Once the abandonment is settled, the key stays free.
pub async fn no_call_takes_effect_after_a_settled_abandonment(bed: &Bed) {
    let [a, b] = bed.sidecars().await;
    for round in 0..100 {
        let key = bed.key();
        let attempt = bed.attempt(&key, &a.profile());
        {
            let mut call = a.backend.acquire(&attempt);
            let patience = Duration::from_micros(rand::rng().random_range(0..600));
            if round % 3 == 0 {
                let _: Poll<_> = futures::poll!(&mut call);
            } else {
                drop(tokio::time::timeout(patience, &mut call).await);
            }
        }
        a.abandon(&attempt).await;
        let other = bed.attempt(&key, &b.profile());
        let token = b.take(&other).await.token;
        b.release(&other, token).await;
        assert!(
            b.inspect(&key).await.holders.is_empty(),
            "a late call took it"
        );
    }
}
