//! Leases that the sidecar ends early, by a revocation, a drain or a shutdown (rules: Reported
//! expiries, Lock delay).

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    LossReason,
    backend::{ReleaseResponse, Vacancy},
    lease::{LeaseRef, LockMode, QueueOrder, RenewMode},
    slot::{BackendCall, CallResponse, SlotAction, SlotEvent},
};

use crate::harness::{SlotHarness, grant_response, remote_waiter, slot_config};

#[test]
fn revoked_lease_keeps_the_key_locked_until_the_reported_expiry() {
    let ending_events: [fn(LeaseRef) -> SlotEvent; 2] = [
        |lease| SlotEvent::Revoke {
            lease,
            reason: LossReason::Sibling,
        },
        |_| SlotEvent::Drain(LossReason::PolicyRemoved),
    ];

    for ending_event in ending_events {
        let (mut harness, lease) = SlotHarness::with_lease(7);
        harness
            .advance_ms(500)
            .handle(ending_event(lease))
            .confirm_vacancy(Vacancy::Reserved);

        harness
            .advance_ms(9_397)
            .handle(SlotEvent::Wanted(remote_waiter(0)))
            .handle(SlotEvent::Tick)
            .assert_no_call();

        harness.advance_ms(1).handle(SlotEvent::Tick);
        assert!(
            matches!(harness.take_backend_call(), BackendCall::Release(_)),
            "the reported expiry is 9.898 s after the grant"
        );
    }
}

#[test]
fn owner_with_a_stream_gets_the_default_notice() {
    let (mut harness, lease) = SlotHarness::with_lease(7);
    harness.handle(SlotEvent::Attach {
        lease,
        is_attached: true,
    });

    harness
        .advance_ms(500)
        .handle(SlotEvent::Drain(LossReason::PolicyRemoved));

    // The default notice is 100 ms.
    harness
        .advance_ms(99)
        .handle(SlotEvent::Tick)
        .assert_no_call();
    harness.advance_ms(1).handle(SlotEvent::Tick);
    assert!(matches!(
        harness.take_backend_call(),
        BackendCall::Release(_)
    ));
}

#[test]
fn notice_keeps_the_key_locked_but_not_beyond_the_reported_expiry() {
    let with_notice = |millis| {
        let (mut harness, lease) = SlotHarness::with_lease(7);
        let is_attached = true;
        harness.slot.attach(harness.now, lease, is_attached);
        harness
            .slot
            .extend_notice(lease, Duration::from_millis(millis));
        harness
    };

    // The notice lasts at least 100 ms, and at most until the reported expiry.
    let ending_events = [
        || SlotEvent::Drain(LossReason::PolicyRemoved),
        || SlotEvent::Shutdown,
    ];
    for ending_event in ending_events {
        for (notice_ms, locked_ms) in [(0, 100), (2_000, 2_000), (60_000, 9_398)] {
            let mut harness = with_notice(notice_ms);
            harness.advance_ms(500).handle(ending_event());
            if locked_ms > 100 {
                harness.confirm_vacancy(Vacancy::Reserved);
            }

            harness
                .advance_ms(locked_ms - 1)
                .handle(SlotEvent::Tick)
                .assert_no_call();
            harness.advance_ms(1).handle(SlotEvent::Tick);
            assert!(matches!(
                harness.take_backend_call(),
                BackendCall::Release(_)
            ));
        }
    }
}

#[test]
fn key_is_reserved_until_every_owner_has_released_its_lost_lease() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.acquire(LockMode::Shared, 0, RenewMode::Auto);
    harness.acquire(LockMode::Shared, 0, RenewMode::Auto);
    let (call_id, _) = harness.take_call();
    harness.respond(call_id, grant_response(7, None));
    let [first, second] = [(); 2].map(|()| harness.take_grant().lease);

    harness
        .handle(SlotEvent::Drain(LossReason::PolicyRemoved))
        .handle(SlotEvent::ReleaseLost(second))
        .assert_no_call();

    harness.handle(SlotEvent::ReleaseLost(first));
    assert!(matches!(
        harness.take_backend_call(),
        BackendCall::Release(_)
    ));
}

#[test]
fn shutdown_releases_a_hold_only_if_no_owner_relies_on_it() {
    // The owner may still be running, and cannot be notified.
    let (mut harness, _) = SlotHarness::with_lease(7);
    harness.handle(SlotEvent::Shutdown).assert_no_call();
    assert!(
        harness.slot.has_no_state(),
        "the hold is left to expire at the backend"
    );

    // The owner can be notified on its stream.
    let (mut harness, lease) = SlotHarness::with_lease(7);
    harness.handle(SlotEvent::Attach {
        lease,
        is_attached: true,
    });
    harness.handle(SlotEvent::Shutdown).assert_no_call();
    harness.advance_ms(100).handle(SlotEvent::Tick);
    assert!(
        matches!(harness.take_backend_call(), BackendCall::Release(_)),
        "the owner's notice has passed"
    );
}

#[test]
fn lock_delay_applies_after_a_loss_but_not_after_a_release() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.handle(SlotEvent::Reconfigure(Arc::new(slot_config(
        Duration::from_millis(500),
    ))));
    harness.acquire(LockMode::Exclusive, 0, RenewMode::Manual);
    let (call_id, _) = harness.take_call();
    harness.respond(call_id, grant_response(7, None));
    let lease = harness.take_grant().lease;

    harness.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);

    harness.handle(SlotEvent::Attach {
        lease,
        is_attached: true,
    });
    harness.handle(SlotEvent::Revoke {
        lease,
        reason: LossReason::Idle,
    });

    // The owner has a notice of 100 ms to read the event. The lock delay starts after that.
    harness
        .confirm_vacancy(Vacancy::LockDelay)
        .advance_ms(599)
        .handle(SlotEvent::Tick)
        .assert_no_call();
    let is_grant = |action: &SlotAction| matches!(action, SlotAction::Grant { .. });
    assert!(!harness.actions.iter().any(is_grant));

    // Other sidecars know the hold as vacant, so the waiter needs a new one.
    let (call_id, _) = harness.advance_ms(1).handle(SlotEvent::Tick).take_call();
    let CallResponse::Acquire(granted) = grant_response(8, None) else {
        panic!("expected the response to an acquire")
    };
    let released = ReleaseResponse {
        was_owner: true,
        next: granted.ok(),
    };
    harness.respond(call_id, CallResponse::Release(Ok(released)));
    let lease = harness.take_grant().lease;

    // After a release, the next waiter is served immediately.
    harness.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);
    harness.release(lease);
    harness.take_grant();
}

#[test]
fn a_release_waits_for_the_latest_postponement_and_for_no_other() {
    for postponements_ms in [&[][..], &[500], &[4_500, 500], &[100, 500]] {
        let (mut harness, lease) = SlotHarness::with_lease(7);
        for &ms in postponements_ms {
            let until = harness.now.saturating_add(Duration::from_millis(ms));
            harness.handle(SlotEvent::PostponeRelease { until });
        }

        harness.handle(SlotEvent::Release(lease));
        if !postponements_ms.is_empty() {
            harness.advance_ms(499).handle(SlotEvent::Tick);
            harness.assert_no_call();
            harness.advance_ms(1);
            assert_eq!(harness.slot.next_wake(), Some(harness.now));
            harness.handle(SlotEvent::Tick);
        }

        let call = harness.take_backend_call();
        assert!(matches!(call, BackendCall::Release(_)), "{call:?}");
    }
}
