//! The states of a lease (held, uncertain, lost), and how long its owner may rely on it.

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    BackendError, BackendToken, LossReason, Ttl,
    backend::{AcquireResponse, HoldGrant, RenewResponse},
    lease::{LeaseRef, LeaseState, LockMode, QueueOrder, RenewMode},
    slot::{BackendCall, CallResponse, LeaseChange, RenewId, SlotAction, SlotConfig, SlotEvent},
};

use crate::harness::{SlotHarness, grant_response, remote_waiter, slot_config};

#[test]
fn deadline_counts_from_the_start_of_the_call() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.acquire(LockMode::Exclusive, 0, RenewMode::Manual);
    let (call_id, _) = harness.take_call();
    let started_at = harness.now;

    harness
        .advance_ms(1_500)
        .respond(call_id, grant_response(7, None));

    let grant = harness.take_grant();
    assert_eq!(
        grant.deadline.instant().saturating_since(started_at),
        Duration::from_millis(9_898)
    );
}

#[test]
fn suspension_past_the_deadline_reports_lost_before_any_other_action() {
    for event in [
        SlotEvent::Tick,
        SlotEvent::Touch(LeaseRef(1)),
        SlotEvent::MayBeFree,
        SlotEvent::Wanted(remote_waiter(0)),
    ] {
        let (mut harness, lease) = SlotHarness::with_lease(7);
        assert_eq!(
            harness.slot.lease(harness.now, lease).unwrap().state,
            LeaseState::Held
        );

        harness.advance_ms(9_898);
        let state = harness.slot.lease(harness.now, lease).unwrap().state;
        assert_eq!(
            state,
            LeaseState::Lost(LossReason::Expired),
            "the state must not depend on an event being handled"
        );

        // Whatever the event is, the loss is reported first (rule: Expiry first).
        harness.handle(event);
        let first = &harness.actions[0];
        assert!(
            matches!(
                first,
                SlotAction::LeaseChanged {
                    change: LeaseChange::Lost(LossReason::Expired),
                    ..
                }
            ),
            "{first:?}"
        );
        assert_eq!(harness.slot.lease(harness.now, lease), None);
    }
}

#[test]
fn lease_is_lost_when_a_renewal_returns_not_owner() {
    let (mut harness, lease) = SlotHarness::with_lease(7);

    let (call_id, _) = harness
        .advance_ms(3_400)
        .handle(SlotEvent::Tick)
        .take_call();
    harness.respond(call_id, CallResponse::Renew(Ok(RenewResponse::NotOwner)));

    assert!(harness.actions.iter().any(|action| matches!(
        action,
        SlotAction::LeaseChanged { change: LeaseChange::Lost(LossReason::NotOwner), lease: lost } if *lost == lease
    )));
    assert!(harness.slot.has_no_state());
}

#[test]
fn lease_is_uncertain_after_a_renewal_timeout_until_a_renewal_succeeds() {
    let (mut harness, lease) = SlotHarness::with_lease(7);

    let (call_id, _) = harness
        .advance_ms(3_400)
        .handle(SlotEvent::Tick)
        .take_call();
    harness
        .advance_ms(2_000)
        .respond(call_id, CallResponse::Renew(Err(BackendError::timeout())));
    assert_eq!(
        harness.slot.lease(harness.now, lease).unwrap().state,
        LeaseState::Uncertain
    );

    let (call_id, _) = harness
        .advance_ms(1_700)
        .handle(SlotEvent::Tick)
        .take_call();
    let started_at = harness.now;
    harness.respond(
        call_id,
        CallResponse::Renew(Ok(RenewResponse::Extended {
            remote_waiter: None,
            token: None,
            valid_for: None,
        })),
    );
    let view = harness.slot.lease(harness.now, lease).unwrap();
    assert_eq!(view.state, LeaseState::Held);
    assert!(view.deadline.instant() <= started_at.saturating_add(Duration::from_millis(9_898)));
}

#[test]
fn manually_renewed_lease_expires_after_its_own_ttl() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.acquire(LockMode::Exclusive, 0, RenewMode::Manual);
    let (call_id, _) = harness.take_call();
    harness.respond(call_id, grant_response(7, None));
    let lease = harness.take_grant().lease;

    harness.advance_ms(9_897);
    assert_eq!(
        harness.slot.lease(harness.now, lease).unwrap().state,
        LeaseState::Held
    );

    harness.advance_ms(1).handle(SlotEvent::Tick);
    let is_lost = |action: &SlotAction| {
        let change = LeaseChange::Lost(LossReason::NotRenewed);
        matches!(action, SlotAction::LeaseChanged { change: found, .. } if *found == change)
    };
    assert!(harness.actions.iter().any(is_lost), "{:?}", harness.actions);
}

/// Advances the clock by `millis` in steps of 100 ms, and extends the hold whenever the slot renews
/// it.
fn advance_with_renewals(harness: &mut SlotHarness, millis: u64) {
    for _ in 0..millis / 100 {
        harness.advance_ms(100).handle(SlotEvent::Tick);

        let calls: Vec<_> = harness
            .actions
            .extract_if(.., |action| matches!(action, SlotAction::Call { .. }))
            .collect();
        for action in calls {
            if let SlotAction::Call {
                id,
                call: BackendCall::Renew(_),
                ..
            } = action
            {
                let extended = RenewResponse::Extended {
                    remote_waiter: None,
                    token: None,
                    valid_for: None,
                };
                harness.respond(id, CallResponse::Renew(Ok(extended)));
            }
        }
    }
}

#[test]
fn orphaned_lease_expires_after_one_ttl_unless_it_is_used() {
    for is_alive in [false, true] {
        let (mut harness, lease) = SlotHarness::with_lease(7);
        advance_with_renewals(&mut harness, 20_000);

        let since = harness.now;
        harness.handle(SlotEvent::Orphaned { lease, since });
        advance_with_renewals(&mut harness, 9_700);
        let view = harness.slot.lease(harness.now, lease).unwrap();
        assert_eq!(
            view.state,
            LeaseState::Held,
            "the lease lasts until its reported expiry"
        );
        // The deadline is 9,898 ms after the lease was orphaned, of which 9,700 ms have passed.
        assert!(view.deadline.remaining(harness.now) <= Duration::from_millis(198));

        if is_alive {
            harness.handle(SlotEvent::Touch(lease));
        }
        advance_with_renewals(&mut harness, 30_000);

        assert_eq!(harness.slot.lease(harness.now, lease).is_some(), is_alive);
        let reason = LossReason::NotRenewed;
        let is_lost = harness.actions.iter().any(|action| {
            matches!(action, SlotAction::LeaseChanged { change, .. } if *change == LeaseChange::Lost(reason))
        });
        assert_eq!(is_lost, !is_alive);
    }
}

#[test]
fn lease_is_not_orphaned_if_it_was_used_after_the_suspected_death() {
    let (mut harness, lease) = SlotHarness::with_lease(7);
    let granted_at = harness.now;
    advance_with_renewals(&mut harness, 5_000);
    harness.handle(SlotEvent::Touch(lease));
    let touched_at = harness.now;

    // The lease was used after `since`, so its owner is still alive.
    harness.handle(SlotEvent::Orphaned {
        lease,
        since: granted_at,
    });
    advance_with_renewals(&mut harness, 30_000);
    assert!(harness.slot.lease(harness.now, lease).is_some());

    // This time, `since` is after the last use.
    let since = touched_at.saturating_add(Duration::from_secs(1));
    harness.handle(SlotEvent::Orphaned { lease, since });
    advance_with_renewals(&mut harness, 9_000);

    // Repeating the event does not extend the lease.
    harness.handle(SlotEvent::Orphaned { lease, since });
    advance_with_renewals(&mut harness, 1_500);
    assert!(harness.slot.lease(harness.now, lease).is_none());
}

#[test]
fn max_hold_ends_a_lease_despite_renewals() {
    let (mut harness, lease) = SlotHarness::with_lease(7);

    // `maxHold` is 600 s, and a renewal is due in each step.
    for _ in 0..119 {
        harness.advance_ms(5_000).handle(SlotEvent::Tick);
        let (id, call) = harness.take_call();
        assert!(matches!(call, BackendCall::Renew(_)), "{call:?}");

        let extended = RenewResponse::Extended {
            remote_waiter: None,
            token: None,
            valid_for: None,
        };
        harness.respond(id, CallResponse::Renew(Ok(extended)));
    }

    harness.advance_ms(4_999).handle(SlotEvent::Tick);
    assert!(harness.slot.lease(harness.now, lease).is_some());

    harness.advance_ms(1).handle(SlotEvent::Tick);
    let losses: Vec<_> = harness
        .actions
        .iter()
        .filter_map(|action| match action {
            SlotAction::LeaseChanged {
                change: LeaseChange::Lost(reason),
                ..
            } => Some(*reason),
            _ => None,
        })
        .collect();
    assert_eq!(losses, [LossReason::MaxHold]);
}

#[test]
fn lease_of_a_lost_session_is_uncertain_until_a_renewal_confirms_it() {
    for (response, expected_loss) in [
        (
            RenewResponse::Extended {
                remote_waiter: None,
                token: None,
                valid_for: None,
            },
            None,
        ),
        (RenewResponse::NotOwner, Some(LossReason::SessionLost)),
    ] {
        let mut harness = SlotHarness::new(QueueOrder::Fifo);
        harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
        let (call_id, _) = harness.take_call();
        let granted = HoldGrant {
            token: BackendToken::MIN,
            previous: None,
            session: 4,
            remote_waiter: None,
            valid_for: None,
        };
        harness.respond(
            call_id,
            CallResponse::Acquire(Ok(AcquireResponse::Granted(granted))),
        );
        let lease = harness.take_grant().lease;

        // The loss of another session does not affect the hold.
        harness
            .handle(SlotEvent::SessionLost { session: 3 })
            .assert_no_call();

        // Only the first notice of the loss is reported.
        harness.advance_ms(10);
        for expected_reports in [1, 0] {
            harness.handle(SlotEvent::SessionLost { session: 4 });
            let reports = harness.actions.extract_if(.., |action| {
                matches!(
                    action,
                    SlotAction::LeaseChanged {
                        change: LeaseChange::Uncertain,
                        ..
                    }
                )
            });
            assert_eq!(reports.count(), expected_reports);
        }
        let state = harness.slot.lease(harness.now, lease).unwrap().state;
        assert_eq!(state, LeaseState::Uncertain);

        let (call_id, backend_call) = harness.take_call();
        assert!(
            matches!(backend_call, BackendCall::Renew(_)),
            "{backend_call:?}"
        );
        harness
            .advance_ms(2)
            .respond(call_id, CallResponse::Renew(Ok(response)));

        let loss_reason = harness.actions.iter().find_map(|action| match action {
            SlotAction::LeaseChanged {
                change: LeaseChange::Lost(reason),
                ..
            } => Some(*reason),
            _ => None,
        });
        assert_eq!(loss_reason, expected_loss);
        let view = harness.slot.lease(harness.now, lease);
        assert_eq!(
            view.is_some_and(|view| view.state == LeaseState::Held),
            expected_loss.is_none()
        );
    }
}

#[test]
fn reported_expiry_survives_a_shorter_renewal_and_a_closed_stream() {
    // A renewal requests a shorter ttl.
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.acquire(LockMode::Exclusive, 0, RenewMode::Manual);
    let (call_id, _) = harness.take_call();
    harness.respond(call_id, grant_response(7, None));
    let grant = harness.take_grant();

    let ttl = Some(Ttl::try_new(Duration::from_secs(1)).unwrap());
    let id = RenewId(1);
    let lease = grant.lease;
    harness
        .advance_ms(100)
        .handle(SlotEvent::Renew { lease, id, ttl });
    let renewed = harness.actions.iter().find_map(|action| match action {
        SlotAction::RenewFinished { result, .. } => Some(*result.as_ref().unwrap()),
        _ => None,
    });
    assert!(renewed.unwrap() >= grant.deadline);

    harness.advance_ms(5_000).handle(SlotEvent::Tick);
    let state = harness
        .slot
        .lease(harness.now, lease)
        .map(|view| view.state);
    assert_eq!(state, Some(LeaseState::Held));

    // A stream closes. From then on, the lease is subject to the limit on its owner's inactivity,
    // which is shorter than the time until the reported expiry.
    let config = SlotConfig {
        idle_limit: Some(Duration::from_secs(2)),
        ..slot_config(Duration::ZERO)
    };
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.handle(SlotEvent::Reconfigure(Arc::new(config)));
    harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call_id, _) = harness.take_call();
    harness.respond(call_id, grant_response(7, None));
    let lease = harness.take_grant().lease;

    harness.handle(SlotEvent::Attach {
        lease,
        is_attached: true,
    });
    let reported_expiry = harness.slot.lease(harness.now, lease).unwrap().deadline;
    harness.slot.record_reported_expiry(lease, reported_expiry);

    harness.advance_ms(100).handle(SlotEvent::Attach {
        lease,
        is_attached: false,
    });
    harness.advance_ms(5_000);
    assert_eq!(
        harness.slot.lease(harness.now, lease).unwrap().state,
        LeaseState::Held
    );
}

/// If the slot did not renew the hold by itself, the owner would learn that the backend has lost
/// the key only when one of the owner's renewals needs a backend call.
#[test]
fn hold_of_a_manually_renewed_lease_is_renewed_every_third_of_the_ttl() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.acquire(LockMode::Exclusive, 0, RenewMode::Manual);
    let (call_id, _) = harness.take_call();
    harness.respond(call_id, grant_response(7, None));
    let lease = harness.take_grant().lease;

    let (call_id, _) = harness
        .advance_ms(3_400)
        .handle(SlotEvent::Tick)
        .take_call();
    harness.respond(call_id, CallResponse::Renew(Ok(RenewResponse::NotOwner)));

    assert_eq!(harness.slot.lease(harness.now, lease), None);
}
