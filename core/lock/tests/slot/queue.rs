//! The order in which local and remote waiters are served, and the slot's queue entry at the
//! backend.

use std::time::Duration;

use pawl_lock::{
    Deadline, HoldId,
    backend::{AcquireRequest, AcquireResponse, BusyInfo},
    lease::{LockMode, QueueOrder, RenewMode},
    slot::{BackendCall, CallResponse, SlotAction, SlotEvent},
};

use crate::story::{Story, granted, wanted};

#[test]
fn local_waiters_of_a_lost_hold_are_queued_before_other_sidecars_are_notified() {
    let mut story = Story::new(QueueOrder::Fifo);
    story.acquire(LockMode::Exclusive, 0, RenewMode::Manual);
    let (call, _) = story.call();
    story.answer(call, granted(7, None));
    story.grant();
    story
        .after(1_000)
        .acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);

    // The hold expires. The release includes a queue entry, backdated to the waiter's arrival.
    story.after(8_898).on(SlotEvent::Tick);

    let BackendCall::Release(release) = story.call().1 else {
        panic!("expected a release call")
    };
    let place = release
        .next
        .and_then(|next| next.queue_entry)
        .expect("a queue entry");
    assert_eq!(place.age, Duration::from_millis(8_898));
}

#[test]
fn a_hold_that_is_about_to_expire_is_released_with_the_next_attempt_and_not_renewed() {
    let mut story = Story::new(QueueOrder::Fifo);
    story.acquire(LockMode::Exclusive, 0, RenewMode::Manual);
    let (call, _) = story.call();
    story.answer(call, granted(7, None));
    let lease = story.grant().lease;
    story
        .after(1_000)
        .acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);

    // The hold expires in 98 ms. The response to a renewal could arrive after that deadline, and
    // the waiter would still have no queue entry.
    story.after(8_800).release(lease);

    let BackendCall::Release(release) = story.call().1 else {
        panic!("expected a release call")
    };
    let place = release
        .next
        .and_then(|next| next.queue_entry)
        .expect("a queue entry");
    assert_eq!(place.age, Duration::from_millis(8_800));
}

#[test]
fn the_call_for_a_waiter_that_times_out_queues_the_one_behind_it() {
    let (mut story, lease) = Story::held(7);
    story.acquire(LockMode::Exclusive, 500, RenewMode::Auto);
    story.on(SlotEvent::Wanted(wanted(0)));
    story
        .after(100)
        .acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);

    // The first waiter times out at the same instant at which the hold is released for the remote
    // waiter.
    story.on(SlotEvent::Wanted(wanted(200)));
    story.after(400).release(lease);

    let BackendCall::Release(release) = story.call().1 else {
        panic!("expected a release call")
    };
    let place = release
        .next
        .and_then(|next| next.queue_entry)
        .expect("a queue entry");
    assert_eq!(
        place.age,
        Duration::from_millis(400),
        "the entry must have the age of the second waiter"
    );
}

#[test]
fn a_waiter_that_left_gets_nothing_and_the_hold_is_released_at_once() {
    let mut story = Story::new(QueueOrder::Fifo);
    let waiter = story.acquire(LockMode::Exclusive, 5_000, RenewMode::Auto);
    let (call, _) = story.call();

    story.on(SlotEvent::Cancel(waiter)).no_call();
    story.after(3).answer(call, granted(7, None));

    assert!(
        !story
            .actions
            .iter()
            .any(|action| matches!(action, SlotAction::Grant { .. }))
    );
    assert!(
        matches!(story.call().1, BackendCall::Release(_)),
        "a hold that no local caller used must not be retained"
    );
}

#[test]
fn a_waiter_that_left_the_queue_gives_up_its_place() {
    let mut story = Story::new(QueueOrder::Fifo);
    let waiter = story.acquire(LockMode::Exclusive, 5_000, RenewMode::Auto);
    let (call, _) = story.call();
    story.answer(
        call,
        CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default()))),
    );

    story.on(SlotEvent::Cancel(waiter));
    assert!(matches!(story.call().1, BackendCall::Abandon(_)));
}

#[test]
fn local_waiters_may_pass_a_remote_one_sixteen_times_under_any() {
    let mut story = Story::new(QueueOrder::Any);
    story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call, _) = story.call();
    story.answer(call, granted(7, None));
    let mut lease = story.grant().lease;

    story.after(1).on(SlotEvent::Wanted(wanted(0)));
    for _ in 0..100 {
        story.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);
    }

    // Count the leases that the hold serves before the slot releases it.
    let mut passed = 0;
    loop {
        story.release(lease);
        if story
            .actions
            .iter()
            .any(|action| matches!(action, SlotAction::Call { .. }))
        {
            break;
        }
        lease = story.grant().lease;
        passed += 1;
    }
    assert_eq!(passed, 16);

    let (_, BackendCall::Release(request)) = story.call() else {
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
fn under_fifo_an_older_remote_waiter_goes_first_and_a_younger_one_does_not() {
    let (mut story, lease) = Story::held(7);
    story.after(100);
    story.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);

    // The remote waiter arrived 50 ms after the local one, which is therefore served.
    story
        .after(100)
        .on(SlotEvent::Wanted(wanted(50)))
        .release(lease);
    let lease = story.grant().lease;

    // This remote waiter is older than the next local one, so the hold is released for it.
    story.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);
    story.on(SlotEvent::Wanted(wanted(300))).release(lease);
    let (_, BackendCall::Release(request)) = story.call() else {
        panic!("expected a release call")
    };
    let place = request.next.and_then(|next| next.queue_entry).unwrap();
    assert_eq!(
        place.age,
        Duration::ZERO,
        "the entry is dated to its own waiter's arrival"
    );
}

#[test]
fn a_slow_grant_lets_no_later_local_waiter_overtake_a_remote_one() {
    let mut story = Story::new(QueueOrder::Fifo);
    story.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);
    let (call, _) = story.call();
    story
        .after(20)
        .acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);

    // The backend granted the key 5 ms after the call started, when the remote waiter was 1 ms old.
    // The response arrives 95 ms later.
    story.after(80).answer(call, granted(7, Some(wanted(1))));
    let lease = story.grant().lease;
    story.release(lease);

    let BackendCall::Release(release) = story.call().1 else {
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
fn queued() -> (Story, AcquireRequest) {
    let mut story = Story::new(QueueOrder::Fifo);
    story.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);
    let (call, BackendCall::Acquire(request)) = story.call() else {
        panic!("expected an acquire call")
    };

    story
        .after(1)
        .answer(
            call,
            CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default()))),
        )
        .no_call();

    (story, request)
}

/// Returns the event for a handover to the attempt `hold`. `sequence` is the number of the
/// attempt's last request that the backend had processed.
fn granted_to(hold: HoldId, request: u32) -> SlotEvent {
    let CallResponse::Acquire(Ok(AcquireResponse::Granted(granted))) = granted(7, None) else {
        panic!("expected a grant")
    };
    SlotEvent::Granted {
        hold,
        sequence: request,
        granted,
    }
}

#[test]
fn a_key_that_is_granted_to_the_place_needs_no_call() {
    let (mut story, asked) = queued();
    let called = story.now.saturating_sub(Duration::from_millis(1));

    story.after(100).on(granted_to(asked.hold, 0)).no_call();

    let grant = story.grant();
    assert_eq!(grant.token.get(), 7 * 1024);
    // The deadline counts from the start of the request that created the queue entry, not from the
    // handover.
    assert_eq!(
        grant.deadline.instant(),
        Deadline::within(called, asked.ttl, None).instant()
    );
}

#[test]
fn a_grant_that_a_later_request_may_have_overtaken_is_read_back() {
    // The handover refers to an earlier request than the one in flight, so that hold may already
    // have ended.
    let (mut story, asked) = queued();
    story.after(1_000).on(SlotEvent::MayBeFree);
    let (call, BackendCall::Acquire(again)) = story.call() else {
        panic!("expected an acquire call")
    };
    assert_eq!(again.queue_entry.map(|place| place.sequence), Some(1));
    story.on(granted_to(asked.hold, 0)).no_call();
    story.answer(
        call,
        CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default()))),
    );

    let (call, _) = story.call();
    story.answer(
        call,
        CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default()))),
    );

    // The same applies if the slot is between two requests.
    story.on(granted_to(asked.hold, 1));
    assert!(matches!(story.call().1, BackendCall::Acquire(request) if request.hold == asked.hold));

    // More than half of the ttl has passed since the request, so the slot acquires again before it
    // grants a lease.
    let (mut story, asked) = queued();
    story.after(5_500).on(granted_to(asked.hold, 0));
    assert!(matches!(story.call().1, BackendCall::Acquire(request) if request.hold == asked.hold));
    assert!(
        !story
            .actions
            .iter()
            .any(|action| matches!(action, SlotAction::Grant { .. })),
        "no lease may be granted before the response"
    );
}

#[test]
fn a_waiter_does_not_inherit_the_place_of_one_that_left() {
    let mut story = Story::new(QueueOrder::Fifo);
    let first = story.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);
    let (call, BackendCall::Acquire(old)) = story.call() else {
        panic!("expected an acquire call")
    };
    story.answer(
        call,
        CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default()))),
    );
    story
        .after(200)
        .acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);

    story.after(100).on(SlotEvent::Cancel(first));
    let (call, BackendCall::Abandon(_)) = story.call() else {
        panic!("expected the old queue entry to be abandoned")
    };
    story.answer(
        call,
        CallResponse::Abandon(Ok(pawl_lock::backend::AbandonResponse::Settled)),
    );

    let (_, BackendCall::Acquire(new)) = story.call() else {
        panic!("expected an acquire call")
    };
    assert_ne!(new.hold, old.hold);
    assert_eq!(new.queue_entry.unwrap().age, Duration::from_millis(100));
}
