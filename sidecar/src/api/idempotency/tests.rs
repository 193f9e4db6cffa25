use futures::future::{Ready, pending, ready};

use super::*;

type Numbers = Replays<u32, ()>;

fn replays() -> (Rc<Numbers>, pawl_kit::clock::ManualClockHandle) {
    let (clock, hand) = Clock::manual();
    (Replays::new(clock), hand)
}

/// Builds the idempotency key of a request with the given body.
fn request<'a>(key: &'a str, body: &str) -> RequestKey<'a> {
    RequestKey::try_new(key.as_bytes(), Sha256::digest(body).into()).unwrap()
}

/// Unwraps the work of a request that is expected to be in flight.
fn work(begun: Result<Begun<u32, ()>, ApiError>) -> Shared<Work<u32, ()>> {
    match begun {
        Ok(Begun::Work(work)) => work,
        other => unreachable!("{other:?}"),
    }
}

fn seven(_: Ticket<u32, ()>) -> Ready<Done<u32, ()>> {
    ready(Ok((7, None)))
}

fn failure(_: Ticket<u32, ()>) -> Ready<Done<u32, ()>> {
    ready(Err(ApiError::NoToken))
}

fn never(_: Ticket<u32, ()>) -> futures::future::Pending<Done<u32, ()>> {
    pending()
}

#[test]
fn a_success_is_replayed_for_the_same_request_alone() {
    let (replays, _hand) = replays();

    let first = work(replays.begin(&request("a", "1"), seven)).now_or_never();
    assert!(matches!(first, Some(Ok((7, None)))));

    let again = replays.begin(&request("a", "1"), never);
    assert!(matches!(again, Ok(Begun::Done(7, None))));

    let other = replays.begin(&request("a", "2"), never);
    assert!(matches!(other, Err(ApiError::Mismatch)));
}

#[test]
fn a_guard_is_shared_while_a_caller_has_it_and_not_kept_after_that() {
    let (replays, _hand) = replays();
    let start = |_| ready(Ok((7, Some(Rc::new(())))));
    let first = work(replays.begin(&request("a", "1"), start)).now_or_never();

    let again = replays.begin(&request("a", "1"), never);
    assert!(matches!(again, Ok(Begun::Done(7, Some(_)))));

    drop((first, again));
    let later = replays.begin(&request("a", "1"), never);
    assert!(matches!(later, Ok(Begun::Done(7, None))));
}

#[test]
fn a_failure_is_tried_anew() {
    let (replays, _hand) = replays();

    let first = work(replays.begin(&request("a", "1"), failure)).now_or_never();
    assert!(matches!(first, Some(Err(_))));

    let again = work(replays.begin(&request("a", "2"), seven)).now_or_never();
    assert!(matches!(again, Some(Ok(_))));
}

#[test]
fn a_second_caller_joins_and_goes_on_when_the_first_leaves() {
    let (replays, _hand) = replays();
    let (sender, receiver) = tokio::sync::oneshot::channel::<()>();
    let start = |_| async {
        receiver.await.unwrap();
        Ok((7, None))
    };

    let mut first = work(replays.begin(&request("a", "1"), start));
    assert!((&mut first).now_or_never().is_none());

    let mut second = work(replays.begin(&request("a", "1"), never));
    assert!(matches!(
        replays.begin(&request("a", "2"), never),
        Err(ApiError::Mismatch)
    ));
    assert!((&mut second).now_or_never().is_none());

    drop(first);
    sender.send(()).unwrap();
    assert!(matches!(second.now_or_never(), Some(Ok(_))));
}

#[test]
fn a_request_that_all_callers_left_is_forgotten() {
    let (replays, _hand) = replays();
    drop(work(replays.begin(&request("a", "1"), never)));

    let anew = work(replays.begin(&request("a", "2"), seven)).now_or_never();
    assert!(matches!(anew, Some(Ok(_))));
}

#[test]
fn memory_is_bounded_in_number_and_age() {
    let (replays, hand) = replays();
    for n in 0..2 * MAX_OUTCOMES {
        work(replays.begin(&request(&n.to_string(), "1"), seven)).now_or_never();
    }

    let state = replays.table.borrow();
    let sizes = (state.entries.len(), state.done.len());
    assert_eq!(sizes, (MAX_OUTCOMES, MAX_OUTCOMES));
    drop(state);

    hand.advance(MAX_AGE + Duration::from_nanos(1));
    let last = (2 * MAX_OUTCOMES - 1).to_string();
    assert!(matches!(
        replays.begin(&request(&last, "1"), seven),
        Ok(Begun::Work(_))
    ));
    assert_eq!(replays.table.borrow().entries.len(), 0);
}

#[test]
fn failures_and_abandoned_requests_push_out_no_success() {
    let (replays, hand) = replays();
    work(replays.begin(&request("first", "1"), seven)).now_or_never();

    for n in 0..2 * MAX_OUTCOMES {
        let key = n.to_string();
        work(replays.begin(&request(&key, "1"), failure)).now_or_never();
        drop(work(replays.begin(&request(&key, "2"), never)));
    }

    assert_eq!(replays.table.borrow().entries.len(), 1);

    hand.advance(MAX_AGE);
    let again = replays.begin(&request("first", "1"), never);
    assert!(matches!(again, Ok(Begun::Done(7, None))));
}

#[test]
fn an_outcome_is_remembered_from_when_it_was_there() {
    let (replays, hand) = replays();
    let (sender, receiver) = tokio::sync::oneshot::channel::<()>();
    let start = |_| async {
        receiver.await.unwrap();
        Ok((7, None))
    };

    let mut slow = work(replays.begin(&request("a", "1"), start));
    assert!((&mut slow).now_or_never().is_none());

    hand.advance(MAX_AGE);
    sender.send(()).unwrap();
    assert!(slow.now_or_never().is_some());

    hand.advance(MAX_AGE);
    let again = replays.begin(&request("a", "1"), never);
    assert!(matches!(again, Ok(Begun::Done(7, None))));
}

#[test]
fn keys_are_short_and_printable() {
    assert!(RequestKey::try_new(b"a b~", [0; 32]).is_ok());
    for wrong in [&b""[..], b"\xc3\xa4", b"a\tb", &[b'x'; 129]] {
        let refused = RequestKey::try_new(wrong, [0; 32]);
        assert!(matches!(refused, Err(ApiError::Parameter(_))));
    }
}
