//! Backend calls that fail or have an unknown outcome (rule: Unknown outcomes).

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    BackendError, Owner, Ttl,
    backend::{
        AbandonResponse, AcquireResponse, BusyInfo, CallOutcome, ErrorCategory, ReleaseResponse,
        RenewResponse,
    },
    lease::{LeaseKind, LockMode, QueueOrder, RenewMode},
    slot::{
        AcquireRefusal, BackendCall, Backoff, CallResponse, NewWaiter, SlotAction, SlotConfig,
        SlotEvent, WaiterId,
    },
};

use crate::harness::{SlotHarness, grant_response, remote_waiter, slot_config};

#[test]
fn lost_hold_is_abandoned_because_a_renewal_may_arrive_late() {
    let (mut harness, _) = SlotHarness::with_lease(7);

    // Two renewals time out, and the hold's deadline passes during the second one.
    harness.advance_ms(3_400).handle(SlotEvent::Tick);
    let (renewal, _) = harness.take_call();
    harness
        .advance_ms(2_000)
        .respond(renewal, CallResponse::Renew(Err(BackendError::timeout())));
    let (retry, _) = harness
        .advance_ms(2_000)
        .handle(SlotEvent::Tick)
        .take_call();
    harness
        .advance_ms(4_000)
        .respond(retry, CallResponse::Renew(Err(BackendError::timeout())));

    let (call_id, backend_call) = harness.take_call();
    assert!(
        matches!(backend_call, BackendCall::Abandon(_)),
        "{backend_call:?}"
    );
    harness.respond(call_id, CallResponse::Abandon(Ok(AbandonResponse::Settled)));
    assert!(harness.slot.has_no_state());
}

#[test]
fn expired_hold_with_unanswered_renewal_is_abandoned_after_the_lock_delay() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.handle(SlotEvent::Reconfigure(Arc::new(slot_config(
        Duration::from_secs(1),
    ))));
    harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call_id, BackendCall::Acquire(acquire)) = harness.take_call() else {
        panic!("expected an acquire call")
    };
    harness
        .respond(call_id, grant_response(7, None))
        .take_grant();

    // One renewal times out and may still be in flight. The next one succeeds.
    let (renewal, _) = harness
        .advance_ms(3_400)
        .handle(SlotEvent::Tick)
        .take_call();
    harness
        .advance_ms(2_000)
        .respond(renewal, CallResponse::Renew(Err(BackendError::timeout())));
    let (renewal, _) = harness
        .advance_ms(2_000)
        .handle(SlotEvent::Tick)
        .take_call();
    let extended = RenewResponse::Extended {
        remote_waiter: None,
        token: None,
        valid_for: None,
    };
    harness.respond(renewal, CallResponse::Renew(Ok(extended)));

    // The process is suspended until the hold has expired. The slot then waits for the lock delay
    // before it abandons the hold.
    harness
        .advance_ms(10_000)
        .handle(SlotEvent::Tick)
        .assert_no_call();

    let (_, backend_call) = harness
        .advance_ms(1_000)
        .handle(SlotEvent::Tick)
        .take_call();
    assert!(matches!(backend_call, BackendCall::Abandon(request) if request.hold == acquire.hold));
}

#[test]
fn timed_out_acquire_grants_nothing_and_is_abandoned() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call_id, BackendCall::Acquire(acquire)) = harness.take_call() else {
        panic!("expected an acquire call")
    };

    harness
        .advance_ms(2_000)
        .respond(call_id, CallResponse::Acquire(Err(BackendError::timeout())));
    assert!(matches!(
        harness.actions[0],
        SlotAction::Refuse {
            refusal: AcquireRefusal::Backend(_),
            ..
        }
    ));

    let (call_id, BackendCall::Abandon(abandoned)) = harness.take_call() else {
        panic!("expected an abandon call")
    };
    assert_eq!(abandoned.hold, acquire.hold);

    // The slot retries the abandon call at least every 500 ms, until the backend responds with
    // `Settled`.
    harness.respond(call_id, CallResponse::Abandon(Err(BackendError::timeout())));
    harness.assert_no_call();

    let (call_id, _) = harness.advance_ms(450).handle(SlotEvent::Tick).take_call();
    harness.respond(
        call_id,
        CallResponse::Abandon(Ok(AbandonResponse::Unsettled)),
    );
    assert!(!harness.slot.has_no_state());

    let (call_id, _) = harness.advance_ms(450).handle(SlotEvent::Tick).take_call();
    harness.respond(call_id, CallResponse::Abandon(Ok(AbandonResponse::Settled)));
    assert!(harness.slot.has_no_state());
}

#[test]
fn timed_out_acquire_is_retried_with_the_same_id_while_a_caller_waits() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.acquire(LockMode::Exclusive, 30_000, RenewMode::Auto);
    let (call_id, BackendCall::Acquire(first)) = harness.take_call() else {
        panic!("expected an acquire call")
    };

    harness
        .advance_ms(2_000)
        .respond(call_id, CallResponse::Acquire(Err(BackendError::timeout())));
    let (call_id, BackendCall::Acquire(second)) =
        harness.advance_ms(60).handle(SlotEvent::Tick).take_call()
    else {
        panic!("expected an acquire call")
    };
    assert_eq!(first.hold, second.hold);

    // The deadline counts from the start of the retry at the latest.
    let retried_at = harness.now;
    harness
        .advance_ms(5)
        .respond(call_id, grant_response(7, None));
    let deadline = harness.take_grant().deadline.instant();
    assert!(deadline <= retried_at.saturating_add(Duration::from_millis(9_898)));
}

#[test]
fn hold_with_unanswered_acquire_is_abandoned_instead_of_released() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.acquire(LockMode::Exclusive, 30_000, RenewMode::Auto);

    let (call_id, BackendCall::Acquire(acquire)) = harness.take_call() else {
        panic!("expected an acquire call")
    };
    harness
        .advance_ms(2_000)
        .respond(call_id, CallResponse::Acquire(Err(BackendError::timeout())));
    let (call_id, _) = harness.advance_ms(60).handle(SlotEvent::Tick).take_call();
    harness
        .advance_ms(5)
        .respond(call_id, grant_response(7, None));
    let lease = harness.take_grant().lease;

    // The first acquire may still reach the backend. After a plain release, it would lock the key
    // without an owner.
    harness
        .release(lease)
        .advance_ms(1_008)
        .handle(SlotEvent::Tick);
    assert!(
        matches!(harness.take_backend_call(), BackendCall::Abandon(abandoned) if abandoned.hold == acquire.hold),
        "the hold must be abandoned, not released"
    );
}

#[test]
fn attempt_with_unanswered_acquire_keeps_its_id_after_a_rejected_retry() {
    let (mut harness, lease) = SlotHarness::with_lease(7);

    // The slot yields to a remote waiter. Its release includes the next attempt's acquire.
    harness.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);
    harness
        .handle(SlotEvent::Wanted(remote_waiter(500)))
        .release(lease);
    let (call_id, BackendCall::Release(release)) = harness.take_call() else {
        panic!("expected a release call")
    };
    let next = release.next.expect("the next attempt").hold;

    // The release times out, so the slot abandons the old hold and retries the acquire.
    harness
        .advance_ms(2_000)
        .respond(call_id, CallResponse::Release(Err(BackendError::timeout())));
    let (call_id, _) = harness.take_call();
    harness.respond(call_id, CallResponse::Abandon(Ok(AbandonResponse::Settled)));
    let (call_id, backend_call) = harness.take_call();
    assert!(matches!(backend_call, BackendCall::Acquire(request) if request.hold == next));

    // The retry is rejected without any effect. The attempt must still keep its id, because the
    // outcome of its first call is unknown.
    let error = BackendError::new(
        ErrorCategory::Unavailable,
        CallOutcome::NotApplied,
        "loading",
    );
    harness.respond(call_id, CallResponse::Acquire(Err(error)));
    let (_, backend_call) = harness.advance_ms(500).handle(SlotEvent::Tick).take_call();
    assert!(
        matches!(&backend_call, BackendCall::Acquire(request) if request.hold == next),
        "the attempt's first call may have acquired the key: {backend_call:?}"
    );
}

#[test]
fn missing_hold_is_abandoned_only_after_the_reported_expiry() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);

    // The first acquire times out, and its retry is granted.
    harness.acquire(LockMode::Exclusive, 30_000, RenewMode::Auto);
    let (call_id, _) = harness.take_call();
    harness
        .advance_ms(2_000)
        .respond(call_id, CallResponse::Acquire(Err(BackendError::timeout())));
    let (call_id, _) = harness.advance_ms(60).handle(SlotEvent::Tick).take_call();
    let reported_expiry = harness
        .advance_ms(5)
        .respond(call_id, grant_response(7, None))
        .take_grant()
        .deadline;

    // A renewal shows that the hold is gone.
    let (call_id, _) = harness
        .advance_ms(3_400)
        .handle(SlotEvent::Tick)
        .take_call();
    harness.acquire(LockMode::Exclusive, 30_000, RenewMode::Auto);
    harness.respond(call_id, CallResponse::Renew(Ok(RenewResponse::NotOwner)));

    // Some nodes of a quorum may still have the hold. The slot leaves it there until the reported
    // expiry, and starts no other attempt in the meantime.
    let remaining_ms = u64::try_from(reported_expiry.remaining(harness.now).as_millis()).unwrap();
    harness
        .advance_ms(remaining_ms - 1)
        .handle(SlotEvent::Tick)
        .assert_no_call();
    let (call_id, backend_call) = harness.advance_ms(2).handle(SlotEvent::Tick).take_call();
    assert!(
        matches!(backend_call, BackendCall::Abandon(_)),
        "{backend_call:?}"
    );

    harness.respond(call_id, CallResponse::Abandon(Ok(AbandonResponse::Settled)));
    assert!(matches!(
        harness.take_backend_call(),
        BackendCall::Acquire(_)
    ));
}

#[test]
fn backoff_resets_after_a_success() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.handle(SlotEvent::Reconfigure(Arc::new(SlotConfig {
        retry: Backoff {
            is_jittered: false,
            ..slot_config(Duration::ZERO).retry
        },
        retain: Duration::ZERO,
        ..slot_config(Duration::ZERO)
    })));

    // Each round fails once, and must be retried after the initial delay of 50 ms.
    for _ in 0..20 {
        harness.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);
        let (call_id, _) = harness.take_call();
        let error = BackendError::new(
            ErrorCategory::Unavailable,
            CallOutcome::NotApplied,
            "loading",
        );
        harness
            .respond(call_id, CallResponse::Acquire(Err(error)))
            .assert_no_call();

        let (call_id, _) = harness.advance_ms(50).handle(SlotEvent::Tick).take_call();
        harness.respond(call_id, grant_response(7, None));
        let lease = harness.take_grant().lease;

        harness.release(lease);
        let (call_id, _) = harness.take_call();
        let released = ReleaseResponse {
            was_owner: true,
            next: None,
        };
        harness.respond(call_id, CallResponse::Release(Ok(released)));
    }
}

#[test]
fn cancellation_abandons_a_queue_entry_that_outlasts_the_ttl() {
    let mut harness = SlotHarness::new(QueueOrder::Fifo);
    harness.waiter_count += 1;
    harness.handle(SlotEvent::Acquire(NewWaiter {
        waiter: WaiterId(1),
        kind: LeaseKind::Lock,
        mode: LockMode::Exclusive,
        ttl: Ttl::MIN,
        wait_until: harness.now.saturating_add(Duration::from_secs(60)),
        renew: RenewMode::Auto,
        max_hold: Duration::from_secs(600),
        is_attached: false,
        owner: Owner::try_new("me").unwrap(),
        may_retain: true,
        skips_if_held: false,
    }));
    let (call_id, BackendCall::Acquire(acquire)) = harness.take_call() else {
        panic!("expected an acquire call")
    };
    harness.respond(
        call_id,
        CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default()))),
    );

    // The queue entry lasts much longer than the ttl, so a released key could still be handed over
    // to it.
    assert!(
        acquire
            .queue_entry
            .is_some_and(|entry| entry.ttl > Ttl::MIN.as_duration() * 5)
    );

    harness
        .advance_ms(500)
        .handle(SlotEvent::Cancel(WaiterId(1)));
    assert!(
        matches!(harness.take_backend_call(), BackendCall::Abandon(request) if request.hold == acquire.hold)
    );
}
