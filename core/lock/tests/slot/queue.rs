//! The order in which local and remote waiters are served, and the slot's queue entry at the
//! backend.

use std::time::Duration;

use pawl_lock::{
    Deadline, HoldId,
    backend::{
        AbandonResponse, AcquireRequest, AcquireResponse, BackendError, BusyInfo, ErrorCategory,
    },
    lease::{LockMode, QueueOrder, RenewMode},
    slot::{BackendCall, CallResponse, SlotAction, SlotEvent},
};

use crate::harness::{SlotHarness, grant_response, remote_waiter};

#[test]
fn local_waiters_of_a_lost_hold_are_queued_before_other_sidecars_are_notified() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.acquire(LockMode::Exclusive, 0, RenewMode::Manual);
    let (call_id, _) = harness.take_call();
    harness.respond(call_id, grant_response(7, None));
    harness.take_grant();
    harness
        .advance_ms(1_000)
        .acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);

    // The hold expires. The release includes a queue entry, backdated to the waiter's arrival.
    harness.advance_ms(8_898).handle(SlotEvent::Tick);

    let BackendCall::Release(release) = harness.take_backend_call() else {
        panic!("expected a release call")
    };
    let entry = release
        .next
        .and_then(|next| next.queue_entry)
        .expect("a queue entry");
    assert_eq!(entry.age, Duration::from_millis(8_898));
}

#[test]
fn hold_about_to_expire_is_reacquired_instead_of_renewed() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.acquire(LockMode::Exclusive, 0, RenewMode::Manual);
    let (call_id, _) = harness.take_call();
    harness.respond(call_id, grant_response(7, None));
    let lease = harness.take_grant().lease;
    harness
        .advance_ms(1_000)
        .acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);

    // The hold expires in 98 ms. The response to a renewal could arrive after that deadline, and
    // the waiter would still have no queue entry.
    harness.advance_ms(8_800).release(lease);

    let BackendCall::Release(release) = harness.take_backend_call() else {
        panic!("expected a release call")
    };
    let entry = release
        .next
        .and_then(|next| next.queue_entry)
        .expect("a queue entry");
    assert_eq!(entry.age, Duration::from_millis(8_800));
}

#[test]
fn queue_entry_is_dated_to_the_first_waiter_that_has_not_timed_out() {
    let (mut harness, lease) = SlotHarness::with_lease(7);
    harness.acquire(LockMode::Exclusive, 500, RenewMode::Auto);
    harness.handle(SlotEvent::Wanted(remote_waiter(0)));
    harness
        .advance_ms(100)
        .acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);

    // The first waiter times out at the same instant at which the hold is released for the remote
    // waiter.
    harness.handle(SlotEvent::Wanted(remote_waiter(200)));
    harness.advance_ms(400).release(lease);

    let BackendCall::Release(release) = harness.take_backend_call() else {
        panic!("expected a release call")
    };
    let entry = release
        .next
        .and_then(|next| next.queue_entry)
        .expect("a queue entry");
    assert_eq!(
        entry.age,
        Duration::from_millis(400),
        "the entry must have the age of the second waiter"
    );
}

#[test]
fn cancelled_waiter_gets_no_lease_and_the_hold_is_released_immediately() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    let waiter = harness.acquire(LockMode::Exclusive, 5_000, RenewMode::Auto);
    let (call_id, _) = harness.take_call();

    harness.handle(SlotEvent::Cancel(waiter)).assert_no_call();
    harness
        .advance_ms(3)
        .respond(call_id, grant_response(7, None));

    assert!(
        !harness
            .actions
            .iter()
            .any(|action| matches!(action, SlotAction::Grant { .. }))
    );
    assert!(
        matches!(harness.take_backend_call(), BackendCall::Release(_)),
        "a hold that no local caller used must not be retained"
    );
}

#[test]
fn cancelled_waiter_gives_up_its_queue_entry() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    let waiter = harness.acquire(LockMode::Exclusive, 5_000, RenewMode::Auto);
    let (call_id, _) = harness.take_call();
    harness.respond(
        call_id,
        CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default()))),
    );

    harness.handle(SlotEvent::Cancel(waiter));
    assert!(matches!(
        harness.take_backend_call(),
        BackendCall::Abandon(_)
    ));
}

#[test]
fn any_order_lets_local_waiters_overtake_a_remote_one_sixteen_times() {
    let mut harness = SlotHarness::new(QueueOrder::Any);
    harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call_id, _) = harness.take_call();
    harness.respond(call_id, grant_response(7, None));
    let mut lease = harness.take_grant().lease;

    harness
        .advance_ms(1)
        .handle(SlotEvent::Wanted(remote_waiter(0)));
    for _ in 0..100 {
        harness.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);
    }

    // Count the leases that the hold serves before the slot releases it.
    let mut overtakes = 0;
    loop {
        harness.release(lease);
        if harness
            .actions
            .iter()
            .any(|action| matches!(action, SlotAction::Call { .. }))
        {
            break;
        }
        lease = harness.take_grant().lease;
        overtakes += 1;
    }
    assert_eq!(overtakes, 16);

    let (_, BackendCall::Release(request)) = harness.take_call() else {
        panic!("expected a release call")
    };
    let order = request.next.map(|next| next.order);
    assert_eq!(
        order,
        Some(QueueOrder::Fifo),
        "the next attempt must not overtake remote waiters, or they could starve"
    );
}

#[test]
fn fifo_order_yields_only_to_an_older_remote_waiter() {
    let (mut harness, lease) = SlotHarness::with_lease(7);
    harness.advance_ms(100);
    harness.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);

    // The remote waiter arrived 50 ms after the local one, which is therefore served.
    harness
        .advance_ms(100)
        .handle(SlotEvent::Wanted(remote_waiter(50)))
        .release(lease);
    let lease = harness.take_grant().lease;

    // This remote waiter is older than the next local one, so the hold is released for it.
    harness.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);
    harness
        .handle(SlotEvent::Wanted(remote_waiter(300)))
        .release(lease);
    let (_, BackendCall::Release(request)) = harness.take_call() else {
        panic!("expected a release call")
    };
    let entry = request.next.and_then(|next| next.queue_entry).unwrap();
    assert_eq!(
        entry.age,
        Duration::ZERO,
        "the entry is dated to its own waiter's arrival"
    );
}

#[test]
fn slow_response_does_not_let_a_later_local_waiter_overtake_a_remote_one() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);
    let (call_id, _) = harness.take_call();
    harness
        .advance_ms(20)
        .acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);

    // Suppose that the backend granted the key 5 ms after the call started, when the remote waiter
    // was 1 ms old, and that the response took another 95 ms. The remote waiter then arrived before
    // the second local one, although its reported age is lower.
    harness
        .advance_ms(80)
        .respond(call_id, grant_response(7, Some(remote_waiter(1))));
    let lease = harness.take_grant().lease;
    harness.release(lease);

    let BackendCall::Release(release) = harness.take_backend_call() else {
        panic!("expected a release call")
    };
    let next = release
        .next
        .expect("the backend decides which waiter is first");
    assert_eq!(
        next.queue_entry.expect("a queue entry").age,
        Duration::from_millis(80)
    );
}

/// Creates a slot whose only waiter has a queue entry. Also returns the request that created the
/// entry.
fn queued_waiter() -> (SlotHarness, AcquireRequest) {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);
    let (call_id, BackendCall::Acquire(request)) = harness.take_call() else {
        panic!("expected an acquire call")
    };

    harness
        .advance_ms(1)
        .respond(
            call_id,
            CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default()))),
        )
        .assert_no_call();

    (harness, request)
}

/// Returns the event for a handover to the attempt `hold`. `sequence` is the number of the
/// attempt's last request that the backend had processed.
fn handover_event(hold: HoldId, sequence: u32) -> SlotEvent {
    let CallResponse::Acquire(Ok(AcquireResponse::Granted(granted))) = grant_response(7, None)
    else {
        panic!("expected a grant")
    };
    SlotEvent::Granted {
        hold,
        sequence,
        granted,
    }
}

#[test]
fn handover_grants_a_lease_without_a_backend_call() {
    let (mut harness, first_request) = queued_waiter();
    let started_at = harness.now.saturating_sub(Duration::from_millis(1));

    harness
        .advance_ms(100)
        .handle(handover_event(first_request.hold, 0))
        .assert_no_call();

    let grant = harness.take_grant();
    assert_eq!(grant.token.get(), 7 * 1024);
    // The deadline counts from the start of the request that created the queue entry, not from the
    // handover.
    assert_eq!(
        grant.deadline.instant(),
        Deadline::for_hold(started_at, first_request.ttl, None).instant()
    );
}

/// A sidecar that was frozen or disconnected has missed a handover, whose hold has then expired.
/// Its attempt queues again, with an id that others may have overheard.
#[test]
fn an_id_that_may_have_been_published_authenticates_no_handover() {
    for was_frozen in [true, false] {
        let (mut harness, request) = queued_waiter();
        harness.advance_ms(11_000).handle(if was_frozen {
            handover_event(request.hold, 0)
        } else {
            SlotEvent::Reconnected
        });
        let (call_id, _) = harness.take_call();
        harness.respond(
            call_id,
            CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default()))),
        );

        harness.handle(handover_event(request.hold, 1));
        assert!(matches!(
            harness.take_backend_call(),
            BackendCall::Acquire(_)
        ));
    }
}

/// The forged message may arrive before the slot learns of the reconnect.
#[test]
fn an_attempt_whose_poll_has_failed_confirms_a_handover() {
    let (mut harness, request) = queued_waiter();
    harness.advance_ms(11_000).handle(SlotEvent::Tick);
    let (call_id, _) = harness.take_call();
    let refused = BackendError::not_applied(ErrorCategory::Connection, "connection refused");
    harness.respond(call_id, CallResponse::Acquire(Err(refused)));

    harness.handle(handover_event(request.hold, 1));
    assert!(matches!(
        harness.take_backend_call(),
        BackendCall::Acquire(_)
    ));
}

#[test]
fn stale_handover_is_confirmed_by_another_acquire() {
    // The handover refers to an earlier request than the one in flight, so the hold that it created
    // may already have ended.
    let (mut harness, first_request) = queued_waiter();
    harness.advance_ms(1_000).handle(SlotEvent::MayBeFree);
    let (call_id, BackendCall::Acquire(retry)) = harness.take_call() else {
        panic!("expected an acquire call")
    };
    assert_eq!(retry.queue_entry.map(|entry| entry.sequence), Some(1));
    harness
        .handle(handover_event(first_request.hold, 0))
        .assert_no_call();
    harness.respond(
        call_id,
        CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default()))),
    );

    assert!(matches!(
        harness.take_backend_call(),
        BackendCall::Acquire(_)
    ));

    // The same applies if the slot is between two requests. This needs a new slot, because only an
    // attempt's first handover can be used at all.
    let (mut harness, first_request) = queued_waiter();
    let (call_id, _) = harness.handle(SlotEvent::MayBeFree).take_call();
    harness
        .respond(
            call_id,
            CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default()))),
        )
        .assert_no_call();
    harness.handle(handover_event(first_request.hold, 0));
    assert!(
        matches!(harness.take_backend_call(), BackendCall::Acquire(request) if request.hold == first_request.hold)
    );

    // More than half of the ttl has passed since the request, so the slot acquires again before it
    // grants a lease.
    let (mut harness, first_request) = queued_waiter();
    harness
        .advance_ms(5_500)
        .handle(handover_event(first_request.hold, 0));
    assert!(
        matches!(harness.take_backend_call(), BackendCall::Acquire(request) if request.hold == first_request.hold)
    );
    assert!(
        !harness
            .actions
            .iter()
            .any(|action| matches!(action, SlotAction::Grant { .. })),
        "no lease may be granted before the response"
    );
}

#[test]
fn handover_during_a_call_waits_for_its_response() {
    let (mut harness, request) = queued_waiter();
    let (call_id, _) = harness.handle(SlotEvent::MayBeFree).take_call();

    harness.handle(handover_event(request.hold, 1));
    assert!(harness.actions.is_empty(), "{:?}", harness.actions);

    harness.respond(call_id, grant_response(7, None));
    assert_eq!(harness.take_grant().token.get(), 7 * 1024);
}

/// The acquire was part of a release that timed out, so it may still reach the backend.
#[test]
fn handover_after_an_unanswered_acquire_is_confirmed_by_another_acquire() {
    let (mut harness, lease) = SlotHarness::with_lease(6);
    harness.handle(SlotEvent::Wanted(remote_waiter(50)));
    harness.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);
    let (call_id, BackendCall::Release(release)) = harness.release(lease).take_call() else {
        panic!("expected a release call")
    };
    let hold = release.next.expect("the release includes an acquire").hold;
    harness.respond(call_id, CallResponse::Release(Err(BackendError::timeout())));

    let settled = CallResponse::Abandon(Ok(AbandonResponse::Settled));
    let (call_id, _) = harness.take_call();
    let (call_id, _) = harness.respond(call_id, settled).take_call();
    harness
        .respond(
            call_id,
            CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default()))),
        )
        .assert_no_call();

    harness.handle(handover_event(hold, 1));
    assert!(
        matches!(harness.take_backend_call(), BackendCall::Acquire(request) if request.hold == hold)
    );
}

#[test]
fn waiter_does_not_inherit_the_queue_entry_of_a_cancelled_one() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    let first = harness.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);
    let (call_id, BackendCall::Acquire(old)) = harness.take_call() else {
        panic!("expected an acquire call")
    };
    harness.respond(
        call_id,
        CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default()))),
    );
    harness
        .advance_ms(200)
        .acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);

    harness.advance_ms(100).handle(SlotEvent::Cancel(first));
    let (call_id, BackendCall::Abandon(_)) = harness.take_call() else {
        panic!("expected the old queue entry to be abandoned")
    };
    harness.respond(call_id, CallResponse::Abandon(Ok(AbandonResponse::Settled)));

    let (_, BackendCall::Acquire(new)) = harness.take_call() else {
        panic!("expected an acquire call")
    };
    assert_ne!(new.hold, old.hold);
    assert_eq!(new.queue_entry.unwrap().age, Duration::from_millis(100));
}
