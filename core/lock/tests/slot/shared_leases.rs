//! Many shared leases of one hold.

use std::time::Duration;

use pawl_lock::{
    BackendToken, LeaseRef, LossReason, Owner,
    backend::RenewResponse,
    lease::{LockMode, QueueOrder, RenewMode},
    slot::{BackendCall, CallResponse, LeaseChange, NewWaiter, SlotAction, SlotEvent},
};

use crate::harness::{SlotHarness, grant_response};

fn extended(token: Option<u64>) -> CallResponse {
    CallResponse::Renew(Ok(RenewResponse::Extended {
        remote_waiter: None,
        token: token.map(|token| BackendToken::try_new(token).unwrap()),
        valid_for: None,
    }))
}

/// Grants one more shared lease, a millisecond after the last.
fn join(harness: &mut SlotHarness, max_hold: Duration) -> LeaseRef {
    harness.advance_ms(1);
    let waiter = NewWaiter {
        max_hold,
        owner: Owner::try_new(&format!("reader-{}", harness.waiter_count)).unwrap(),
        ..harness.new_waiter(LockMode::Shared, 0, RenewMode::Auto)
    };
    let (call_id, _) = harness.handle(SlotEvent::Acquire(waiter)).take_call();

    let response = match harness.waiter_count {
        1 => grant_response(1, None),
        count => extended(Some(count)),
    };
    harness.respond(call_id, response).take_grant().lease
}

/// Removes the pending changes of leases, and returns the leases whose change is `wanted`.
fn take_changed(harness: &mut SlotHarness, wanted: fn(&LeaseChange) -> bool) -> Vec<LeaseRef> {
    let is_change = |action: &mut SlotAction| matches!(action, SlotAction::LeaseChanged { .. });
    let changes = harness.actions.extract_if(.., is_change);
    changes
        .filter_map(|action| match action {
            SlotAction::LeaseChanged { lease, change } if wanted(&change) => Some(lease),
            _ => None,
        })
        .collect()
}

#[test]
fn a_new_lease_costs_the_others_no_event_and_does_not_delay_their_next_one() {
    let is_renewal = |change: &LeaseChange| matches!(change, LeaseChange::Renewed { .. });
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    let started_at = harness.now;

    let leases: Vec<_> = (0..2_000)
        .map(|_| join(&mut harness, Duration::MAX))
        .collect();
    assert_eq!(take_changed(&mut harness, is_renewal).len(), 0);

    // A third of the ttl after the first grant, and not after the last one.
    harness.now = started_at.saturating_add(Duration::from_millis(3_335));
    let (call_id, _) = harness.handle(SlotEvent::Tick).take_call();
    harness.respond(call_id, extended(None));
    assert_eq!(take_changed(&mut harness, is_renewal), leases);
}

#[test]
fn each_lease_ends_at_its_own_time_while_others_leave_or_change() {
    let is_loss = |change: &LeaseChange| matches!(change, LeaseChange::Lost(LossReason::MaxHold));
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    let [third, released, first, extended, second] =
        [900, 100, 300, 200, 600].map(|millis| join(&mut harness, Duration::from_millis(millis)));

    harness.release(released);
    let max_hold = Duration::from_millis(1_200);
    harness.slot.set_max_hold(harness.now, extended, max_hold);

    for lease in [first, second, third, extended] {
        assert!(harness.slot.lease(harness.now, lease).is_some());
        harness.advance_ms(300).handle(SlotEvent::Tick);
        assert_eq!(take_changed(&mut harness, is_loss), [lease]);
    }
}

#[test]
fn a_renewal_stores_the_owner_of_the_oldest_active_lease() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    let [first, _, last] = [(); 3].map(|()| join(&mut harness, Duration::MAX));

    for (released, owner) in [(last, "reader-0"), (first, "reader-1")] {
        harness.release(released);
        harness.advance_ms(4_000);
        let (call_id, call) = harness.handle(SlotEvent::Tick).take_call();
        let BackendCall::Renew(request) = call else {
            panic!("expected a renewal, found {call:?}");
        };
        assert_eq!(request.owner.as_str(), owner);
        harness.respond(call_id, extended(None));
    }
}
