//! Events that sidecars receive.

use std::time::Duration;

use pawl_lock::{
    Key,
    backend::{AcquireRequest, AcquireResponse, BackendEvent, RemoteWaiter, RenewResponse},
    lease::LockMode,
};

use tokio::time::{Instant, sleep};

use crate::conformance::{
    Bed, Sidecar,
    bed::{PATIENCE, is_turn, needs_queue, waits},
};

/// The content of a `Wanted` event for `key`.
fn wanted(event: &BackendEvent, key: &Key) -> Option<RemoteWaiter> {
    match event {
        BackendEvent::Wanted {
            key: of, wanted, ..
        } if of == key => Some(*wanted),
        _ => None,
    }
}

/// A release notifies the first waiter.
pub async fn a_waiter_is_notified_of_its_turn(bed: &Bed) {
    let [a, b] = bed.hearing_sidecars().await;
    let (key, hold, token) = bed.held_by(&a).await;
    let waiting = bed.waiter(&key, &b.profile(), Duration::ZERO);
    b.refused(&waiting).await;
    assert!(
        !b.hears(Duration::from_millis(50), |event| is_turn(event, &key))
            .await,
        "it is not its turn while the key is held"
    );
    a.release(&hold, token).await;
    assert!(
        b.hears(PATIENCE, |event| is_turn(event, &key)).await,
        "it was not told"
    );
    let told = b.granted(&key);
    let taken = b.take(&waiting).await;
    if let Some(told) = told {
        // The release had granted the key to the place.
        assert_eq!((told.0, told.1.token), (waiting.hold, taken.token));
    }
    b.release(&waiting, taken.token).await;
    if a.profile().has_queue {
        for _ in 0..20 {
            passes_the_turn_on(bed, &a, &b).await;
        }
    }
}

/// The holder's sidecar requests the key again with its release, for a caller that arrived at the same time as the waiter. Their
/// order may depend on their ids.
async fn passes_the_turn_on(bed: &Bed, a: &Sidecar, b: &Sidecar) {
    let (key, hold, token) = bed.held_by(a).await;
    let (arrived, age) = (Instant::now(), Duration::from_secs(1));
    // The waiter has the larger id.
    let next = bed.attempt(&key, &a.profile());
    let waiting = bed.waiter(&key, &b.profile(), age);
    b.refused(&waiting).await;
    let next = AcquireRequest {
        queue_entry: waits(age + arrived.elapsed()),
        ..next
    };
    let released = a.let_go(&hold, token, Some(next.clone())).await;
    if let Some(AcquireResponse::Granted(granted)) = released.next {
        a.release(&next, granted.token).await;
    }
    assert!(
        b.hears(PATIENCE, |event| is_turn(event, &key)).await,
        "it was not told"
    );
    let taken = b.take(&waiting).await;
    b.release(&waiting, taken.token).await;
}

/// A release notifies all shared waiters at the front of the queue.
pub async fn shared_waiters_are_notified_together(bed: &Bed) {
    let [a, b, c] = bed.hearing_sidecars().await;
    let (key, hold, token) = bed.held_by(&a).await;
    let waiting = || AcquireRequest {
        mode: LockMode::Shared,
        queue_entry: waits(Duration::ZERO),
        ..bed.attempt(&key, &a.profile())
    };
    b.refused(&waiting()).await;
    c.refused(&waiting()).await;
    a.release(&hold, token).await;
    for sidecar in [&b, &c] {
        assert!(
            sidecar.hears(PATIENCE, |event| is_turn(event, &key)).await,
            "it was not told"
        );
    }
}

/// When the first waiter leaves while the key is free, the next one is notified.
pub async fn an_abandoned_place_passes_the_turn_on(bed: &Bed) {
    let [a, b, c] = bed.hearing_sidecars().await;
    needs_queue(&a.profile());
    let (key, hold, token) = bed.held_by(&a).await;
    let waiting = |age| bed.waiter(&key, &a.profile(), Duration::from_millis(age));
    let (head, second) = (waiting(500), waiting(0));
    b.refused(&head).await;
    c.refused(&second).await;
    a.release(&hold, token).await;
    assert!(
        b.hears(PATIENCE, |event| is_turn(event, &key)).await,
        "the head was not told"
    );
    b.abandon(&head).await;
    assert!(
        c.hears(PATIENCE, |event| is_turn(event, &key)).await,
        "the second was not told"
    );
    c.take(&second).await;
}

/// The holder is notified of a waiter of another sidecar, with its mode and age.
pub async fn a_holder_is_notified_of_a_waiter(bed: &Bed) {
    let [a, b] = bed.hearing_sidecars().await;
    for (held, wants) in [
        (LockMode::Exclusive, LockMode::Exclusive),
        (LockMode::Exclusive, LockMode::Shared),
        (LockMode::Shared, LockMode::Exclusive),
    ] {
        let key = bed.key();
        let hold = AcquireRequest {
            mode: held,
            ..bed.attempt(&key, &a.profile())
        };
        a.take(&hold).await;
        b.refused(&bed.attempt(&key, &b.profile())).await;
        assert!(
            !a.hears(Duration::from_millis(50), |event| wanted(event, &key)
                .is_some())
                .await,
            "one that does not wait wants nothing"
        );
        let waiting = AcquireRequest {
            mode: wants,
            queue_entry: waits(Duration::from_secs(3)),
            ..bed.attempt(&key, &b.profile())
        };
        b.refused(&waiting).await;
        let is_it = |event: &BackendEvent| {
            wanted(event, &key).is_some_and(|wanted| {
                wanted.mode == wants && wanted.age >= Duration::from_millis(2_900)
            })
        };
        assert!(
            a.hears(PATIENCE, is_it).await,
            "{held} was not told that {wants} is wanted"
        );
    }
}

/// Grants and renewals report the oldest waiter that they block, in case the event was lost.
pub async fn calls_tell_the_oldest_waiter(bed: &Bed) {
    let [a, b, c] = bed.sidecars().await;
    let profile = a.profile();
    needs_queue(&profile);
    let key = bed.key();
    // Without notifications, a sidecar reads a held record once in two thirds of the ttl.
    let hold = AcquireRequest {
        ttl: crate::conformance::bed::ttl(PATIENCE),
        ..bed.attempt(&key, &profile)
    };
    let granted = a.take(&hold).await;
    assert_eq!(granted.wanted, None);
    let renewed = a.renew(&hold, granted.token).await;
    assert!(
        matches!(
            renewed,
            RenewResponse::Extended {
                wanted: None,
                token: None,
                ..
            }
        ),
        "{renewed:?}"
    );
    let waiting = |mode, seconds| AcquireRequest {
        mode,
        queue_entry: waits(Duration::from_secs(seconds)),
        ..bed.attempt(&key, &profile)
    };
    let (older, younger) = (
        waiting(LockMode::Shared, 40),
        waiting(LockMode::Exclusive, 10),
    );
    b.refused(&older).await;
    c.refused(&younger).await;
    let check = |wanted: Option<RemoteWaiter>, mode, seconds| {
        let wanted = wanted.expect("somebody waits");
        assert_eq!(wanted.mode, mode);
        // The sidecars read their wall clocks in milliseconds, at different times.
        let age = wanted.age + Duration::from_millis(100);
        assert!(age >= Duration::from_secs(seconds), "{wanted:?}");
    };
    // The sidecar may still be about to receive the change of the record.
    let start = Instant::now();
    let wanted = loop {
        let RenewResponse::Extended { wanted, .. } = a.renew(&hold, granted.token).await else {
            panic!("it is held");
        };
        if wanted.is_some() || start.elapsed() > PATIENCE {
            break wanted;
        }
        sleep(Duration::from_millis(20)).await;
    };
    check(wanted, LockMode::Shared, 40);
    check(a.take(&hold).await.wanted, LockMode::Shared, 40);
    // The next hold is shared and blocks only the exclusive waiter.
    a.release(&hold, granted.token).await;
    check(b.take(&older).await.wanted, LockMode::Exclusive, 10);
}
