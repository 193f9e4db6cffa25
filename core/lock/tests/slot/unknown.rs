//! Calls with an unknown or failed outcome.

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    BackendError, Owner, Ttl,
    backend::{Abandoned, Acquired, Busy, Category, Outcome, Released, Renewed},
    lease::{Mode, Order, Renew},
    slot::{Action, Backoff, Call, CallAnswer, Event, NewWaiter, Refusal, Terms, WaiterId},
};

use crate::story::{Story, granted, terms, wanted};

#[test]
fn a_lost_hold_is_abandoned_because_a_renewal_may_arrive_late() {
    let (mut story, _) = Story::held(7);
    story.after(3_400).on(Event::Tick);
    let (renewal, _) = story.call();
    story
        .after(2_000)
        .answer(renewal, CallAnswer::Renew(Err(BackendError::timeout())));
    let again = story.after(2_000).on(Event::Tick).call();
    story
        .after(4_000)
        .answer(again.0, CallAnswer::Renew(Err(BackendError::timeout())));
    let (call, what) = story.call();
    assert!(matches!(what, Call::Abandon(_)), "{what:?}");
    story.answer(call, CallAnswer::Abandon(Ok(Abandoned::Settled)));
    assert!(story.slot.is_idle());
}

#[test]
fn an_expired_hold_is_abandoned_after_the_lock_delay_if_a_renewal_may_arrive_late() {
    let mut story = Story::new(Order::Fifo);
    story.on(Event::Terms(Arc::new(terms(Duration::from_secs(1)))));
    story.acquire(Mode::Exclusive, 0, Renew::Auto);
    let (call, Call::Acquire(acquired)) = story.call() else {
        panic!("an acquire")
    };
    story.answer(call, granted(7, None)).grant();
    let (renewal, _) = story.after(3_400).on(Event::Tick).call();
    story
        .after(2_000)
        .answer(renewal, CallAnswer::Renew(Err(BackendError::timeout())));
    let (renewal, _) = story.after(2_000).on(Event::Tick).call();
    let extended = Renewed::Extended {
        wanted: None,
        token: None,
        valid_for: None,
    };
    story.answer(renewal, CallAnswer::Renew(Ok(extended)));
    // The process is suspended until the hold has expired.
    story.after(10_000).on(Event::Tick).no_call();
    let (_, call) = story.after(1_000).on(Event::Tick).call();
    assert!(matches!(call, Call::Abandon(request) if request.hold == acquired.hold));
}

#[test]
fn an_unknown_acquire_grants_nothing_and_is_abandoned() {
    let mut story = Story::new(Order::Fifo);
    story.acquire(Mode::Exclusive, 0, Renew::Auto);
    let (call, Call::Acquire(asked)) = story.call() else {
        panic!("an acquire")
    };
    story
        .after(2_000)
        .answer(call, CallAnswer::Acquire(Err(BackendError::timeout())));
    assert!(matches!(
        story.actions[0],
        Action::Refuse {
            refusal: Refusal::Backend(_),
            ..
        }
    ));
    let (call, Call::Abandon(abandoned)) = story.call() else {
        panic!("an abandonment")
    };
    assert_eq!(abandoned.hold, asked.hold);
    // The slot repeats the call at least every half second until the backend answers `Settled`.
    story.answer(call, CallAnswer::Abandon(Err(BackendError::timeout())));
    story.no_call();
    let (call, _) = story.after(450).on(Event::Tick).call();
    story.answer(call, CallAnswer::Abandon(Ok(Abandoned::Unsettled)));
    assert!(!story.slot.is_idle());
    let (call, _) = story.after(450).on(Event::Tick).call();
    story.answer(call, CallAnswer::Abandon(Ok(Abandoned::Settled)));
    assert!(story.slot.is_idle());
}

#[test]
fn an_unknown_acquire_is_read_back_under_the_same_id_while_a_caller_waits() {
    let mut story = Story::new(Order::Fifo);
    story.acquire(Mode::Exclusive, 30_000, Renew::Auto);
    let (call, Call::Acquire(first)) = story.call() else {
        panic!("an acquire")
    };
    story
        .after(2_000)
        .answer(call, CallAnswer::Acquire(Err(BackendError::timeout())));
    let (call, Call::Acquire(second)) = story.after(60).on(Event::Tick).call() else {
        panic!("an acquire")
    };
    assert_eq!(first.hold, second.hold);
    let asked = story.now;
    story.after(5).answer(call, granted(7, None));
    let deadline = story.grant().deadline.instant();
    assert!(deadline <= asked.saturating_add(Duration::from_millis(9_898)));
}

#[test]
fn a_hold_whose_first_acquire_was_never_answered_is_abandoned_at_its_end() {
    let mut story = Story::new(Order::Fifo);
    story.acquire(Mode::Exclusive, 30_000, Renew::Auto);
    let (call, Call::Acquire(asked)) = story.call() else {
        panic!("an acquire")
    };
    story
        .after(2_000)
        .answer(call, CallAnswer::Acquire(Err(BackendError::timeout())));
    let (call, _) = story.after(60).on(Event::Tick).call();
    story.after(5).answer(call, granted(7, None));
    let lease = story.grant().lease;
    // The first acquire may still arrive, and after a release it would lock the key for nobody.
    story.release(lease).after(1_008).on(Event::Tick);
    assert!(
        matches!(story.call().1, Call::Abandon(abandoned) if abandoned.hold == asked.hold),
        "after a release the late call would acquire the key"
    );
}

#[test]
fn a_refused_retry_of_an_attempt_that_was_never_answered_is_abandoned() {
    let (mut story, lease) = Story::held(7);
    story.acquire(Mode::Exclusive, 60_000, Renew::Auto);
    story.on(Event::Wanted(wanted(500))).release(lease);
    let (call, Call::Release(release)) = story.call() else {
        panic!("a release")
    };
    let next = release.next.expect("the next attempt").hold;
    story
        .after(2_000)
        .answer(call, CallAnswer::Release(Err(BackendError::timeout())));
    let (call, _) = story.call();
    story.answer(call, CallAnswer::Abandon(Ok(Abandoned::Settled)));
    let (call, what) = story.call();
    assert!(matches!(what, Call::Acquire(request) if request.hold == next));
    let refused = BackendError::new(Category::Unavailable, Outcome::NotApplied, "loading");
    story.answer(call, CallAnswer::Acquire(Err(refused)));
    let (_, what) = story.after(500).on(Event::Tick).call();
    assert!(
        matches!(&what, Call::Acquire(request) if request.hold == next),
        "its first call may have acquired the key: {what:?}"
    );
}

#[test]
fn a_hold_that_is_gone_is_abandoned_when_its_owner_no_longer_relies_on_it() {
    let mut story = Story::new(Order::Fifo);
    story.acquire(Mode::Exclusive, 30_000, Renew::Auto);
    let (call, _) = story.call();
    story
        .after(2_000)
        .answer(call, CallAnswer::Acquire(Err(BackendError::timeout())));
    let (call, _) = story.after(60).on(Event::Tick).call();
    let told = story
        .after(5)
        .answer(call, granted(7, None))
        .grant()
        .deadline;
    let (call, _) = story.after(3_400).on(Event::Tick).call();
    story.acquire(Mode::Exclusive, 30_000, Renew::Auto);
    story.answer(call, CallAnswer::Renew(Ok(Renewed::NotOwner)));
    // Until then it remains at nodes of a quorum that still have it, and no other attempt is made.
    let left = told.left(story.now).as_millis();
    let left = u64::try_from(left).unwrap();
    story.after(left - 1).on(Event::Tick).no_call();
    let (call, what) = story.after(2).on(Event::Tick).call();
    assert!(matches!(what, Call::Abandon(_)), "{what:?}");
    story.answer(call, CallAnswer::Abandon(Ok(Abandoned::Settled)));
    assert!(matches!(story.call().1, Call::Acquire(_)));
}

#[test]
fn the_backoff_restarts_after_a_success() {
    let mut story = Story::new(Order::Fifo);
    story.on(Event::Terms(Arc::new(Terms {
        retry: Backoff {
            is_jittered: false,
            ..terms(Duration::ZERO).retry
        },
        retain: Duration::ZERO,
        ..terms(Duration::ZERO)
    })));
    for _ in 0..20 {
        story.acquire(Mode::Exclusive, 60_000, Renew::Auto);
        let (call, _) = story.call();
        let refused = BackendError::new(Category::Unavailable, Outcome::NotApplied, "loading");
        story
            .answer(call, CallAnswer::Acquire(Err(refused)))
            .no_call();
        let (call, _) = story.after(50).on(Event::Tick).call();
        story.answer(call, granted(7, None));
        let lease = story.grant().lease;
        story.release(lease);
        let (call, _) = story.call();
        let released = Released {
            was_owner: true,
            next: None,
        };
        story.answer(call, CallAnswer::Release(Ok(released)));
    }
}

#[test]
fn a_place_that_outlasts_its_ttl_is_given_up_when_the_caller_leaves() {
    let mut story = Story::new(Order::Fifo);
    story.waiters += 1;
    story.on(Event::Acquire(NewWaiter {
        waiter: WaiterId(1),
        mode: Mode::Exclusive,
        ttl: Ttl::MIN,
        wait_until: story.now.saturating_add(Duration::from_secs(60)),
        renew: Renew::Auto,
        max_hold: Duration::from_secs(600),
        is_attached: false,
        owner: Owner::try_new("me").unwrap(),
    }));
    let (call, Call::Acquire(asked)) = story.call() else {
        panic!("an acquire")
    };
    story.answer(
        call,
        CallAnswer::Acquire(Ok(Acquired::Busy(Busy::default()))),
    );
    // The place is still there, so a released key could be granted to it.
    assert!(
        asked
            .place
            .is_some_and(|place| place.keep > Ttl::MIN.as_duration() * 5)
    );
    story.after(500).on(Event::Cancel(WaiterId(1)));
    assert!(matches!(story.call().1, Call::Abandon(request) if request.hold == asked.hold));
}
