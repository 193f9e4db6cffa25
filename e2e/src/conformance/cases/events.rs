//! The events that a backend sends to its sidecar.

use std::time::Duration;

use pawl_lock::{
    Key,
    backend::{AcquireRequest, AcquireResponse, BackendEvent, RemoteWaiter, RenewResponse},
    lease::LockMode,
};
use tokio::time::Instant;

use crate::{
    conformance::{CaseContext, context::require_queue},
    harness::{AcquireRequestExt as _, BackendHandle, TIMEOUT, is_wakeup, queue_entry, wait_for},
};

/// Returns the waiter that the event reports, if it is a `Wanted` event for `key`.
fn remote_waiter(event: &BackendEvent, key: &Key) -> Option<RemoteWaiter> {
    match event {
        BackendEvent::Wanted {
            key: wanted_key,
            remote_waiter: wanted,
            ..
        } if wanted_key == key => Some(*wanted),
        _ => None,
    }
}

/// A release notifies the first waiter.
pub async fn a_release_wakes_the_first_waiter(cx: &CaseContext) {
    let [a, b] = cx.subscribed_sidecars().await;
    let (key, hold, token) = cx.hold_new_key(&a).await;
    let waiting = cx.waiter(&key, &b.profile(), Duration::ZERO);
    b.expect_busy(&waiting).await;
    assert!(
        !b.receives_event(Duration::from_millis(50), |event| is_wakeup(event, &key))
            .await,
        "the waiter was woken while the key was still held"
    );

    a.expect_released(&hold, token).await;
    b.expect_event(|event| is_wakeup(event, &key)).await;

    let handover = b.events().into_iter().find_map(|event| match event {
        BackendEvent::Granted {
            key: granted_key,
            hold,
            granted,
            ..
        } if granted_key == key => Some((hold, granted.token)),
        _ => None,
    });
    let granted = b.expect_granted(&waiting).await;
    if let Some(handover) = handover {
        // The release has already granted the key to the queue entry.
        assert_eq!(handover, (waiting.hold, granted.token));
    }
    b.expect_released(&waiting, granted.token).await;

    if a.profile().has_queue {
        // The order of tied callers can vary from run to run, so repeat the check.
        for _ in 0..20 {
            assert_tied_waiter_is_woken(cx, &a, &b).await;
        }
    }
}

/// Asserts that the waiter at `b` is woken when it ties with the next attempt in `a`'s release.
/// Both callers arrived at the same time, so their order may depend on their ids.
async fn assert_tied_waiter_is_woken(cx: &CaseContext, a: &BackendHandle, b: &BackendHandle) {
    let (key, hold, token) = cx.hold_new_key(a).await;
    let arrived = Instant::now();
    let age = Duration::from_secs(1);
    // The waiter is created second, so it has the larger id.
    let next = cx.attempt(&key, &a.profile());
    let waiting = cx.waiter(&key, &b.profile(), age);
    b.expect_busy(&waiting).await;

    let next = AcquireRequest {
        queue_entry: Some(queue_entry(age + arrived.elapsed())),
        ..next
    };
    let released = a.release_with_next(&hold, token, next.clone()).await;
    if let Some(AcquireResponse::Granted(granted)) = released.next {
        a.expect_released(&next, granted.token).await;
    }

    b.expect_event(|event| is_wakeup(event, &key)).await;
    let granted = b.expect_granted(&waiting).await;
    b.expect_released(&waiting, granted.token).await;
}

/// A release notifies all shared waiters at the front of the queue.
pub async fn shared_waiters_are_notified_together(cx: &CaseContext) {
    let [a, b, c] = cx.subscribed_sidecars().await;
    let (key, hold, token) = cx.hold_new_key(&a).await;

    let waiting = || {
        cx.attempt(&key, &a.profile())
            .with_mode(LockMode::Shared)
            .queued()
    };
    b.expect_busy(&waiting()).await;
    c.expect_busy(&waiting()).await;

    a.expect_released(&hold, token).await;
    for sidecar in [&b, &c] {
        sidecar.expect_event(|event| is_wakeup(event, &key)).await;
    }
}

/// If the first waiter leaves while the key is free, the second waiter is woken.
pub async fn abandoning_the_first_waiter_wakes_the_second(cx: &CaseContext) {
    let [a, b, c] = cx.subscribed_sidecars().await;
    require_queue(&a.profile());

    let (key, hold, token) = cx.hold_new_key(&a).await;
    let waiting = |age_ms| cx.waiter(&key, &a.profile(), Duration::from_millis(age_ms));
    let first = waiting(500);
    let second = waiting(0);
    b.expect_busy(&first).await;
    c.expect_busy(&second).await;

    a.expect_released(&hold, token).await;
    assert!(
        b.receives_event(TIMEOUT, |event| is_wakeup(event, &key))
            .await,
        "the first waiter was not woken"
    );

    b.abandon_until_settled(&first).await;
    assert!(
        c.receives_event(TIMEOUT, |event| is_wakeup(event, &key))
            .await,
        "the second waiter was not woken"
    );
    c.expect_granted(&second).await;
}

/// The holder is notified of a waiter at another sidecar, including its mode and age.
pub async fn a_holder_is_notified_of_a_waiter(cx: &CaseContext) {
    let [a, b] = cx.subscribed_sidecars().await;
    for (held_mode, waiter_mode) in [
        (LockMode::Exclusive, LockMode::Exclusive),
        (LockMode::Exclusive, LockMode::Shared),
        (LockMode::Shared, LockMode::Exclusive),
    ] {
        let key = cx.new_key();
        let hold = AcquireRequest {
            may_reuse: !a.profile().notifies_every_holder,
            ..cx.attempt(&key, &a.profile()).with_mode(held_mode)
        };
        a.expect_granted(&hold).await;

        b.expect_busy(&cx.attempt(&key, &b.profile())).await;
        let is_wanted = |event: &BackendEvent| remote_waiter(event, &key).is_some();
        assert!(
            !a.receives_event(Duration::from_millis(50), is_wanted).await,
            "a try-lock was reported as a waiter"
        );

        let waiting = cx
            .attempt(&key, &b.profile())
            .with_mode(waiter_mode)
            .queued_with_age(Duration::from_secs(3));
        b.expect_busy(&waiting).await;
        let reports_waiter = |event: &BackendEvent| {
            remote_waiter(event, &key).is_some_and(|waiter| {
                waiter.mode == waiter_mode && waiter.age >= Duration::from_millis(2_900)
            })
        };
        assert!(
            a.receives_event(TIMEOUT, reports_waiter).await,
            "the {held_mode} holder was not notified of the {waiter_mode} waiter"
        );
    }
}

/// Grants and renewals report the oldest waiter that the hold blocks, in case the event about that
/// waiter was lost.
pub async fn responses_report_the_oldest_waiter(cx: &CaseContext) {
    let [a, b, c] = cx.sidecars().await;
    let profile = a.profile();
    require_queue(&profile);

    let key = cx.new_key();
    // Without notifications, a sidecar rereads the record of a held key only every two thirds of
    // the ttl.
    let hold = cx.attempt(&key, &profile).with_ttl(Duration::from_secs(10));
    let granted = a.expect_granted(&hold).await;
    assert_eq!(granted.remote_waiter, None);

    let renewed = a.renew(&hold, granted.token).await;
    assert!(
        matches!(
            renewed,
            RenewResponse::Extended {
                remote_waiter: None,
                token: None,
                ..
            }
        ),
        "{renewed:?}"
    );

    let waiting = |mode, seconds| {
        cx.attempt(&key, &profile)
            .with_mode(mode)
            .queued_with_age(Duration::from_secs(seconds))
    };
    let older = waiting(LockMode::Shared, 40);
    let younger = waiting(LockMode::Exclusive, 10);
    b.expect_busy(&older).await;
    c.expect_busy(&younger).await;

    let assert_waiter = |waiter: Option<RemoteWaiter>, mode, seconds| {
        let waiter = waiter.expect("a waiter should be reported");
        assert_eq!(waiter.mode, mode);
        // The sidecars read their wall clocks in milliseconds, at different times.
        let age = waiter.age + Duration::from_millis(100);
        assert!(age >= Duration::from_secs(seconds), "{waiter:?}");
    };

    // The notification that the record has changed may still be on its way to the sidecar.
    let waiter = wait_for("a renewal to report a waiter")
        .until_ok(async || match a.renew(&hold, granted.token).await {
            RenewResponse::Extended {
                remote_waiter: waiter,
                ..
            } => waiter.ok_or("no waiter"),
            RenewResponse::NotOwner => panic!("the hold was lost"),
        })
        .await;
    assert_waiter(Some(waiter), LockMode::Shared, 40);
    assert_waiter(
        a.expect_granted(&hold).await.remote_waiter,
        LockMode::Shared,
        40,
    );

    // The next hold is shared and blocks only the exclusive waiter.
    a.expect_released(&hold, granted.token).await;
    assert_waiter(
        b.expect_granted(&older).await.remote_waiter,
        LockMode::Exclusive,
        10,
    );
}
