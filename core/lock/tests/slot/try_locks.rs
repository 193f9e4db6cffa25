//! Try-locks, which are acquires that do not wait (rule: Try-lock grace period).

use pawl_lock::{
    BackendError,
    backend::{AcquireResponse, BusyInfo, RenewResponse},
    lease::{LockMode, QueueOrder, RenewMode},
    slot::{BackendCall, CallResponse, SlotAction, SlotEvent, WaiterId},
};

use crate::harness::{SlotHarness, grant_response, held_response, remote_waiter};

/// Returns a response that says that another sidecar holds the key and is using it.
fn busy_response() -> CallResponse {
    let may_be_idle = false;
    held_response(may_be_idle)
}

/// Returns a response that says that another sidecar holds the key, but may only be retaining it.
fn possibly_idle_response() -> CallResponse {
    let may_be_idle = true;
    held_response(may_be_idle)
}

/// Removes the pending refusals, and returns the waiters that were refused.
fn take_refused_waiters(harness: &mut SlotHarness) -> Vec<WaiterId> {
    let refused_waiter = |action: &SlotAction| match action {
        SlotAction::Refuse { waiter, .. } => Some(*waiter),
        _ => None,
    };

    let waiters = harness.actions.iter().filter_map(refused_waiter).collect();
    harness
        .actions
        .retain(|action| refused_waiter(action).is_none());
    waiters
}

#[test]
fn try_lock_is_retried_once_because_a_release_may_be_in_flight() {
    for is_released in [true, false] {
        let mut harness = SlotHarness::new(QueueOrder::Fifo);
        let waiter = harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
        let (call_id, backend_call) = harness.take_call();
        assert!(
            matches!(backend_call, BackendCall::Acquire(request) if request.queue_entry.is_none())
        );

        // The key is held. The slot waits until 10 ms after the request before it retries.
        harness
            .advance_ms(1)
            .respond(call_id, busy_response())
            .assert_no_call();
        harness
            .advance_ms(8)
            .handle(SlotEvent::Tick)
            .assert_no_call();
        assert_eq!(take_refused_waiters(&mut harness), []);

        let (call_id, backend_call) = harness.advance_ms(1).handle(SlotEvent::Tick).take_call();
        assert!(
            matches!(backend_call, BackendCall::Acquire(request) if request.queue_entry.is_none())
        );

        if is_released {
            harness
                .advance_ms(1)
                .respond(call_id, grant_response(7, None))
                .take_grant();
        } else {
            harness
                .advance_ms(1)
                .respond(call_id, busy_response())
                .assert_no_call();
            assert_eq!(take_refused_waiters(&mut harness), [waiter]);
        }
    }
}

#[test]
fn waiter_in_the_other_mode_queues_after_the_grace_period() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    let try_lock = harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    harness.acquire(LockMode::Shared, 5_000, RenewMode::Auto);
    let (call_id, _) = harness.take_call();
    harness.respond(call_id, busy_response()).assert_no_call();

    let (call_id, _) = harness.advance_ms(10).handle(SlotEvent::Tick).take_call();
    harness.respond(call_id, busy_response());
    assert_eq!(take_refused_waiters(&mut harness), [try_lock]);

    assert!(matches!(
        harness.take_backend_call(),
        BackendCall::Acquire(request)
            if request.mode == LockMode::Shared && request.queue_entry.is_some()
    ));
}

#[test]
fn grace_period_lasts_at_least_two_round_trips() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call_id, _) = harness.take_call();

    // The round trip takes 30 ms, so the retry is sent 60 ms after the request.
    harness
        .advance_ms(30)
        .respond(call_id, busy_response())
        .assert_no_call();
    harness
        .advance_ms(29)
        .handle(SlotEvent::Tick)
        .assert_no_call();
    harness.advance_ms(1).handle(SlotEvent::Tick).take_call();
}

#[test]
fn try_lock_queues_for_a_hold_that_may_be_idle() {
    let queue_try_lock = |harness: &mut SlotHarness| {
        let waiter = harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
        let (call_id, _) = harness.take_call();

        let (call_id, backend_call) = harness
            .advance_ms(1)
            .respond(call_id, possibly_idle_response())
            .take_call();
        let BackendCall::Acquire(request) = backend_call else {
            panic!("expected an acquire call")
        };
        assert!(request.queue_entry.is_some());

        harness
            .advance_ms(1)
            .respond(call_id, possibly_idle_response())
            .assert_no_call();
        waiter
    };

    // The hold is idle, so the other sidecar releases it.
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    queue_try_lock(&mut harness);
    let (call_id, _) = harness
        .advance_ms(2)
        .handle(SlotEvent::MayBeFree)
        .take_call();
    harness
        .respond(call_id, grant_response(7, None))
        .take_grant();

    // The other sidecar announces that the hold is in use, which the poll after 10 ms shows.
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    let waiter = queue_try_lock(&mut harness);
    let (call_id, _) = harness.advance_ms(10).handle(SlotEvent::Tick).take_call();
    harness.respond(call_id, busy_response());
    assert_eq!(take_refused_waiters(&mut harness), [waiter]);

    // A frozen sidecar announces nothing, so the try-lock is refused after 100 ms.
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    let waiter = queue_try_lock(&mut harness);
    assert_eq!(harness.poll_idle_hold_for_ms(97), 4);
    assert_eq!(take_refused_waiters(&mut harness), []);
    let (_, backend_call) = harness.advance_ms(1).handle(SlotEvent::Tick).take_call();
    assert!(matches!(backend_call, BackendCall::Abandon(_)));
    assert_eq!(take_refused_waiters(&mut harness), [waiter]);
}

#[test]
fn a_hold_that_is_wanted_during_a_lease_announces_its_use_until_that_succeeds() {
    let (mut harness, lease) = SlotHarness::with_retainable_hold(7);
    let take_announcement = |harness: &mut SlotHarness| match harness.take_call() {
        (id, BackendCall::Renew(renewal)) if renewal.ends_retention => id,
        other => panic!("expected an announcement, found {other:?}"),
    };

    // A lease that is about to end would only be delayed by the call.
    harness.handle(SlotEvent::Wanted(remote_waiter(0)));
    harness.assert_no_call();
    let call_id = take_announcement(harness.advance_ms(5).handle(SlotEvent::Tick));

    // The retry waits for its backoff.
    let failure = CallResponse::Renew(Err(BackendError::timeout()));
    harness.respond(call_id, failure).assert_no_call();
    let call_id = take_announcement(harness.advance_ms(1_000).handle(SlotEvent::Tick));

    // The try-lock has left, but the next one would not ask for the hold.
    let extended = RenewResponse::Extended {
        remote_waiter: None,
        token: None,
        valid_for: None,
    };
    harness.respond(call_id, CallResponse::Renew(Ok(extended)));
    let release = harness.release(lease).take_backend_call();
    assert!(matches!(release, BackendCall::Release(_)), "{release:?}");
}

#[test]
fn slow_calls_extend_the_grace_period_for_an_idle_hold() {
    // The grace period is eight round trips, up to 500 ms. Even so, a try-lock always waits for the
    // responses to its calls, which take 6 s in the second case.
    for (round_trip_ms, wait_ms) in [(20, 160), (3_000, 6_000)] {
        let mut harness = SlotHarness::new(QueueOrder::Fifo);
        let waiter = harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
        let (call_id, _) = harness.take_call();
        let (call_id, _) = harness
            .advance_ms(round_trip_ms)
            .respond(call_id, possibly_idle_response())
            .take_call();
        harness
            .advance_ms(round_trip_ms)
            .respond(call_id, possibly_idle_response());

        if round_trip_ms * 2 < wait_ms {
            harness.poll_idle_hold_for_ms(wait_ms - round_trip_ms * 2 - 1);
            assert_eq!(take_refused_waiters(&mut harness), []);
            harness.advance_ms(1).handle(SlotEvent::Tick);
        }

        assert_eq!(
            take_refused_waiters(&mut harness),
            [waiter],
            "{round_trip_ms}"
        );
    }
}

#[test]
fn try_lock_is_refused_immediately_if_the_free_key_is_reserved() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    let waiter = harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call_id, _) = harness.take_call();
    let busy = CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default())));

    // The response names no holder, so there is no release to wait for.
    harness
        .advance_ms(1)
        .respond(call_id, busy)
        .assert_no_call();
    assert_eq!(take_refused_waiters(&mut harness), [waiter]);
}

#[test]
fn only_a_retainable_hold_is_retained_and_only_until_it_is_wanted() {
    let (mut harness, lease) = SlotHarness::with_lease(7);
    harness.release(lease);
    assert!(matches!(
        harness.take_backend_call(),
        BackendCall::Release(_)
    ));

    let (mut harness, lease) = SlotHarness::with_retainable_hold(7);
    harness.release(lease).assert_no_call();
    harness.handle(SlotEvent::Wanted(remote_waiter(0)));
    assert!(matches!(
        harness.take_backend_call(),
        BackendCall::Release(_)
    ));
}

#[test]
fn waiter_behind_a_try_lock_queues_without_waiting_for_the_grace_period() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    let try_lock = harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call_id, _) = harness.take_call();
    harness.acquire(LockMode::Exclusive, 1_000, RenewMode::Auto);

    let (call_id, backend_call) = harness
        .advance_ms(2)
        .respond(call_id, busy_response())
        .take_call();
    assert!(matches!(backend_call, BackendCall::Acquire(request) if request.queue_entry.is_some()));

    harness
        .advance_ms(1)
        .respond(call_id, busy_response())
        .assert_no_call();
    harness.advance_ms(7).handle(SlotEvent::Tick);
    assert_eq!(take_refused_waiters(&mut harness), [try_lock]);
}

#[test]
fn try_lock_is_not_refused_by_the_response_to_an_earlier_call() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    let try_lock = harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call_id, _) = harness.take_call();
    harness
        .advance_ms(1)
        .acquire(LockMode::Exclusive, 0, RenewMode::Auto);

    let busy = CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default())));
    harness.advance_ms(1).respond(call_id, busy);
    assert_eq!(take_refused_waiters(&mut harness), [try_lock]);

    // The second try-lock arrived after the first call had started, so it gets its own call.
    let (call_id, _) = harness.take_call();
    harness
        .respond(call_id, grant_response(7, None))
        .take_grant();
}
