//! Backend calls that fail or have an unknown outcome (rule: Unknown outcomes).

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    BackendError, Owner, Ttl,
    backend::{
        AbandonResponse, AcquireResponse, BusyInfo, CallOutcome, ErrorCategory, ReleaseResponse,
        RenewResponse,
    },
    lease::{LockMode, QueueOrder, RenewMode},
    slot::{
        AcquireRefusal, BackendCall, Backoff, CallResponse, NewWaiter, SlotAction, SlotConfig,
        SlotEvent, WaiterId,
    },
};

use crate::story::{Story, granted, terms, wanted};

#[test]
fn a_lost_hold_is_abandoned_because_a_renewal_may_arrive_late() {
    let (mut story, _) = Story::held(7);

    // Two renewals time out, and the hold's deadline passes during the second one.
    story.after(3_400).on(SlotEvent::Tick);
    let (renewal, _) = story.call();
    story
        .after(2_000)
        .answer(renewal, CallResponse::Renew(Err(BackendError::timeout())));
    let (retry, _) = story.after(2_000).on(SlotEvent::Tick).call();
    story
        .after(4_000)
        .answer(retry, CallResponse::Renew(Err(BackendError::timeout())));

    let (call, what) = story.call();
    assert!(matches!(what, BackendCall::Abandon(_)), "{what:?}");
    story.answer(call, CallResponse::Abandon(Ok(AbandonResponse::Settled)));
    assert!(story.slot.is_idle());
}

#[test]
fn an_expired_hold_is_abandoned_after_the_lock_delay_if_a_renewal_may_arrive_late() {
    let mut story = Story::new(QueueOrder::Fifo);
    story.on(SlotEvent::Reconfigure(Arc::new(terms(
        Duration::from_secs(1),
    ))));
    story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call, BackendCall::Acquire(acquired)) = story.call() else {
        panic!("expected an acquire call")
    };
    story.answer(call, granted(7, None)).grant();

    // One renewal times out and may still be in flight. The next one succeeds.
    let (renewal, _) = story.after(3_400).on(SlotEvent::Tick).call();
    story
        .after(2_000)
        .answer(renewal, CallResponse::Renew(Err(BackendError::timeout())));
    let (renewal, _) = story.after(2_000).on(SlotEvent::Tick).call();
    let extended = RenewResponse::Extended {
        wanted: None,
        token: None,
        valid_for: None,
    };
    story.answer(renewal, CallResponse::Renew(Ok(extended)));

    // The process is suspended until the hold has expired. The slot then waits for the lock delay
    // before it abandons the hold.
    story.after(10_000).on(SlotEvent::Tick).no_call();

    let (_, what) = story.after(1_000).on(SlotEvent::Tick).call();
    assert!(matches!(what, BackendCall::Abandon(request) if request.hold == acquired.hold));
}

#[test]
fn an_unknown_acquire_grants_nothing_and_is_abandoned() {
    let mut story = Story::new(QueueOrder::Fifo);
    story.acquire(LockMode::Exclusive, 0, RenewMode::Auto);
    let (call, BackendCall::Acquire(asked)) = story.call() else {
        panic!("expected an acquire call")
    };

    story
        .after(2_000)
        .answer(call, CallResponse::Acquire(Err(BackendError::timeout())));
    assert!(matches!(
        story.actions[0],
        SlotAction::Refuse {
            refusal: AcquireRefusal::Backend(_),
            ..
        }
    ));

    let (call, BackendCall::Abandon(abandoned)) = story.call() else {
        panic!("expected an abandon call")
    };
    assert_eq!(abandoned.hold, asked.hold);

    // The slot retries at least every 500 ms until the backend responds with `Settled`.
    story.answer(call, CallResponse::Abandon(Err(BackendError::timeout())));
    story.no_call();

    let (call, _) = story.after(450).on(SlotEvent::Tick).call();
    story.answer(call, CallResponse::Abandon(Ok(AbandonResponse::Unsettled)));
    assert!(!story.slot.is_idle());

    let (call, _) = story.after(450).on(SlotEvent::Tick).call();
    story.answer(call, CallResponse::Abandon(Ok(AbandonResponse::Settled)));
    assert!(story.slot.is_idle());
}

#[test]
fn an_unknown_acquire_is_read_back_under_the_same_id_while_a_caller_waits() {
    let mut story = Story::new(QueueOrder::Fifo);
    story.acquire(LockMode::Exclusive, 30_000, RenewMode::Auto);
    let (call, BackendCall::Acquire(first)) = story.call() else {
        panic!("expected an acquire call")
    };

    story
        .after(2_000)
        .answer(call, CallResponse::Acquire(Err(BackendError::timeout())));
    let (call, BackendCall::Acquire(second)) = story.after(60).on(SlotEvent::Tick).call() else {
        panic!("expected an acquire call")
    };
    assert_eq!(first.hold, second.hold);

    // The deadline counts from the start of the retry at the latest.
    let asked = story.now;
    story.after(5).answer(call, granted(7, None));
    let deadline = story.grant().deadline.instant();
    assert!(deadline <= asked.saturating_add(Duration::from_millis(9_898)));
}

#[test]
fn a_hold_whose_first_acquire_was_never_answered_is_abandoned_at_its_end() {
    let mut story = Story::new(QueueOrder::Fifo);
    story.acquire(LockMode::Exclusive, 30_000, RenewMode::Auto);

    let (call, BackendCall::Acquire(acquire)) = story.call() else {
        panic!("expected an acquire call")
    };
    story
        .after(2_000)
        .answer(call, CallResponse::Acquire(Err(BackendError::timeout())));
    let (call, _) = story.after(60).on(SlotEvent::Tick).call();
    story.after(5).answer(call, granted(7, None));
    let lease = story.grant().lease;

    // The first acquire may still reach the backend. After a plain release, it would lock the key
    // without an owner.
    story.release(lease).after(1_008).on(SlotEvent::Tick);
    assert!(
        matches!(story.call().1, BackendCall::Abandon(abandoned) if abandoned.hold == acquire.hold),
        "the hold must be abandoned, not released"
    );
}

#[test]
fn a_refused_retry_of_an_attempt_that_was_never_answered_is_abandoned() {
    let (mut story, lease) = Story::held(7);

    // The slot yields to a remote waiter. Its release includes the next attempt's acquire.
    story.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);
    story.on(SlotEvent::Wanted(wanted(500))).release(lease);
    let (call, BackendCall::Release(release)) = story.call() else {
        panic!("expected a release call")
    };
    let next = release.next.expect("the next attempt").hold;

    // The release times out, so the slot abandons the old hold and retries the acquire.
    story
        .after(2_000)
        .answer(call, CallResponse::Release(Err(BackendError::timeout())));
    let (call, _) = story.call();
    story.answer(call, CallResponse::Abandon(Ok(AbandonResponse::Settled)));
    let (call, what) = story.call();
    assert!(matches!(what, BackendCall::Acquire(request) if request.hold == next));

    // The retry certainly has no effect, but the attempt must keep its id.
    let refused = BackendError::new(
        ErrorCategory::Unavailable,
        CallOutcome::NotApplied,
        "loading",
    );
    story.answer(call, CallResponse::Acquire(Err(refused)));
    let (_, what) = story.after(500).on(SlotEvent::Tick).call();
    assert!(
        matches!(&what, BackendCall::Acquire(request) if request.hold == next),
        "the attempt's first call may have acquired the key: {what:?}"
    );
}

#[test]
fn a_hold_that_is_gone_is_abandoned_when_its_owner_no_longer_relies_on_it() {
    let mut story = Story::new(QueueOrder::Fifo);

    // The first acquire times out, and its retry is granted.
    story.acquire(LockMode::Exclusive, 30_000, RenewMode::Auto);
    let (call, _) = story.call();
    story
        .after(2_000)
        .answer(call, CallResponse::Acquire(Err(BackendError::timeout())));
    let (call, _) = story.after(60).on(SlotEvent::Tick).call();
    let told = story
        .after(5)
        .answer(call, granted(7, None))
        .grant()
        .deadline;

    // A renewal shows that the hold is gone.
    let (call, _) = story.after(3_400).on(SlotEvent::Tick).call();
    story.acquire(LockMode::Exclusive, 30_000, RenewMode::Auto);
    story.answer(call, CallResponse::Renew(Ok(RenewResponse::NotOwner)));

    // Some nodes of a quorum may still have the hold. The slot leaves it there until the reported
    // expiry, and starts no other attempt in the meantime.
    let remaining_ms = u64::try_from(told.remaining(story.now).as_millis()).unwrap();
    story.after(remaining_ms - 1).on(SlotEvent::Tick).no_call();
    let (call, what) = story.after(2).on(SlotEvent::Tick).call();
    assert!(matches!(what, BackendCall::Abandon(_)), "{what:?}");

    story.answer(call, CallResponse::Abandon(Ok(AbandonResponse::Settled)));
    assert!(matches!(story.call().1, BackendCall::Acquire(_)));
}

#[test]
fn the_backoff_restarts_after_a_success() {
    let mut story = Story::new(QueueOrder::Fifo);
    story.on(SlotEvent::Reconfigure(Arc::new(SlotConfig {
        retry: Backoff {
            is_jittered: false,
            ..terms(Duration::ZERO).retry
        },
        retain: Duration::ZERO,
        ..terms(Duration::ZERO)
    })));

    // Each round fails once, and must be retried after the initial delay of 50 ms.
    for _ in 0..20 {
        story.acquire(LockMode::Exclusive, 60_000, RenewMode::Auto);
        let (call, _) = story.call();
        let refused = BackendError::new(
            ErrorCategory::Unavailable,
            CallOutcome::NotApplied,
            "loading",
        );
        story
            .answer(call, CallResponse::Acquire(Err(refused)))
            .no_call();

        let (call, _) = story.after(50).on(SlotEvent::Tick).call();
        story.answer(call, granted(7, None));
        let lease = story.grant().lease;

        story.release(lease);
        let (call, _) = story.call();
        let released = ReleaseResponse {
            was_owner: true,
            next: None,
        };
        story.answer(call, CallResponse::Release(Ok(released)));
    }
}

#[test]
fn a_place_that_outlasts_its_ttl_is_given_up_when_the_caller_leaves() {
    let mut story = Story::new(QueueOrder::Fifo);
    story.waiters += 1;
    story.on(SlotEvent::Acquire(NewWaiter {
        waiter: WaiterId(1),
        mode: LockMode::Exclusive,
        ttl: Ttl::MIN,
        wait_until: story.now.saturating_add(Duration::from_secs(60)),
        renew: RenewMode::Auto,
        max_hold: Duration::from_secs(600),
        is_attached: false,
        owner: Owner::try_new("me").unwrap(),
        may_retain: true,
    }));
    let (call, BackendCall::Acquire(asked)) = story.call() else {
        panic!("expected an acquire call")
    };
    story.answer(
        call,
        CallResponse::Acquire(Ok(AcquireResponse::Busy(BusyInfo::default()))),
    );

    // The queue entry lasts much longer than the ttl, so a released key could still be handed over
    // to it.
    assert!(
        asked
            .queue_entry
            .is_some_and(|place| place.ttl > Ttl::MIN.as_duration() * 5)
    );

    story.after(500).on(SlotEvent::Cancel(WaiterId(1)));
    assert!(matches!(story.call().1, BackendCall::Abandon(request) if request.hold == asked.hold));
}
