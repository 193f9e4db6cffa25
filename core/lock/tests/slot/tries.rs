//! Try-locks, which are acquires that do not wait (rule: Try-lock grace period).

use pawl_lock::{
    Owner,
    backend::{AcquireResponse, BusyInfo, Holder},
    lease::{LockMode, QueueOrder, RenewMode},
    slot::{BackendCall, CallResponse, SlotAction, SlotEvent, WaiterId},
};

use crate::story::{Story, granted, wanted};

/// Returns a response that says that another sidecar holds the key.
fn held(may_be_idle: bool) -> CallResponse {
    CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo {
        holder: Some(Holder {
            owner: Owner::try_new("another").unwrap(),
            mode: LockMode::Exclusive,
            token: None,
            held_for: None,
            expires_in: None,
            may_be_idle,
        }),
        ..BusyInfo::default()
    })))
}

/// Removes the pending refusals, and returns the waiters that were refused.
fn refused(story: &mut Story) -> Vec<WaiterId> {
    let refused = |action: &SlotAction| match action {
        SlotAction::Refuse { waiter, .. } => Some(*waiter),
        _ => None,
    };

    let found = story.actions.iter().filter_map(refused).collect();
    story.actions.retain(|action| refused(action).is_none());
    found
}

#[test]
fn a_try_looks_a_second_time_because_a_release_may_be_on_its_way() {
    for is_released in [true, false] {
        let mut story = Story::new(QueueOrder::Fifo);
        let waiter = story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
        let (call, what) = story.call();
        assert!(matches!(what, BackendCall::Acquire(request) if request.queue_entry.is_none()));

        // The key is held. The slot waits until 10 ms after the request before it retries.
        story.after(1).answer(call, held(false)).no_call();
        story.after(8).on(SlotEvent::Tick).no_call();
        assert_eq!(refused(&mut story), []);

        let (call, what) = story.after(1).on(SlotEvent::Tick).call();
        assert!(matches!(what, BackendCall::Acquire(request) if request.queue_entry.is_none()));

        if is_released {
            story.after(1).answer(call, granted(7, None)).grant();
        } else {
            story.after(1).answer(call, held(false)).no_call();
            assert_eq!(refused(&mut story), [waiter]);
        }
    }
}

#[test]
fn the_second_look_waits_for_two_round_trips() {
    let mut story = Story::new(QueueOrder::Fifo);
    story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call, _) = story.call();

    // The round trip takes 30 ms, so the retry is sent 60 ms after the request.
    story.after(30).answer(call, held(false)).no_call();
    story.after(29).on(SlotEvent::Tick).no_call();
    story.after(1).on(SlotEvent::Tick).call();
}

#[test]
fn a_try_queues_for_a_hold_that_may_be_idle() {
    let queued = |story: &mut Story| {
        let waiter = story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
        let (call, _) = story.call();

        let (call, what) = story.after(1).answer(call, held(true)).call();
        let BackendCall::Acquire(request) = what else {
            panic!("expected an acquire call")
        };
        assert!(request.queue_entry.is_some());

        story.after(1).answer(call, held(true)).no_call();
        waiter
    };

    // The hold is idle, so the other sidecar releases it.
    let mut story = Story::new(QueueOrder::Fifo);
    queued(&mut story);
    let (call, _) = story.after(2).on(SlotEvent::MayBeFree).call();
    story.answer(call, granted(7, None)).grant();

    // The hold is in use, so the try-lock is refused after 50 ms.
    let mut story = Story::new(QueueOrder::Fifo);
    let waiter = queued(&mut story);
    story.after(47).on(SlotEvent::Tick).no_call();
    assert_eq!(refused(&mut story), []);
    let (_, what) = story.after(1).on(SlotEvent::Tick).call();
    assert!(matches!(what, BackendCall::Abandon(_)));
    assert_eq!(refused(&mut story), [waiter]);
}

#[test]
fn where_calls_are_slow_the_idle_hold_has_more_time_to_be_released() {
    // The grace period is eight round trips, up to 500 ms. Even so, a try-lock always waits for the
    // response to its call.
    for (took, waits) in [(20, 160), (3_000, 6_000)] {
        let mut story = Story::new(QueueOrder::Fifo);
        let waiter = story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
        let (call, _) = story.call();
        let (call, _) = story.after(took).answer(call, held(true)).call();
        story.after(took).answer(call, held(true));

        if took * 2 < waits {
            story
                .after(waits - took * 2 - 1)
                .on(SlotEvent::Tick)
                .no_call();
            assert_eq!(refused(&mut story), []);
            story.after(1).on(SlotEvent::Tick);
        }

        assert_eq!(refused(&mut story), [waiter], "{took}");
    }
}

#[test]
fn a_try_is_refused_at_once_if_the_free_key_is_reserved() {
    let mut story = Story::new(QueueOrder::Fifo);
    let waiter = story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call, _) = story.call();
    let busy = CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default())));

    // The response names no holder, so there is no release to wait for.
    story.after(1).answer(call, busy).no_call();
    assert_eq!(refused(&mut story), [waiter]);
}

#[test]
fn only_a_hold_that_is_marked_is_kept_idle_and_a_waiter_ends_that() {
    let (mut story, lease) = Story::held(7);
    story.release(lease);
    assert!(matches!(story.call().1, BackendCall::Release(_)));

    let (mut story, lease) = Story::held_again(7);
    story.release(lease).no_call();
    story.on(SlotEvent::Wanted(wanted(0)));
    assert!(matches!(story.call().1, BackendCall::Release(_)));
}

#[test]
fn a_waiter_that_arrived_with_a_try_queues_at_once() {
    let mut story = Story::new(QueueOrder::Fifo);
    let early = story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call, _) = story.call();
    story.acquire(LockMode::Exclusive, 1_000, RenewMode::Auto);

    let (call, what) = story.after(2).answer(call, held(false)).call();
    assert!(matches!(what, BackendCall::Acquire(request) if request.queue_entry.is_some()));

    story.after(1).answer(call, held(false)).no_call();
    story.after(7).on(SlotEvent::Tick);
    assert_eq!(refused(&mut story), [early]);
}

#[test]
fn a_try_is_not_refused_by_the_answer_to_an_earlier_call() {
    let mut story = Story::new(QueueOrder::Fifo);
    let early = story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call, _) = story.call();
    story
        .after(1)
        .acquire(LockMode::Exclusive, 0, RenewMode::Auto);

    let busy = CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default())));
    story.after(1).answer(call, busy);
    assert_eq!(refused(&mut story), [early]);

    // The second try-lock arrived after the first call had started, so it gets its own call.
    let (call, _) = story.call();
    story.answer(call, granted(7, None)).grant();
}
