use futures::future::{Ready, pending, ready};

use super::*;

type TestCache = IdempotencyCache<u32, ()>;

fn new_cache() -> (Rc<TestCache>, pawl_kit::clock::ManualClockHandle) {
    let (clock, time) = Clock::manual();
    (IdempotencyCache::new(clock), time)
}

/// Builds the idempotency key of a request with the given body.
fn request<'a>(key: &'a str, body: &str) -> IdempotencyKey<'a> {
    IdempotencyKey::try_new(key.as_bytes(), Sha256::digest(body).into()).unwrap()
}

/// Unwraps the work of a request that is expected to be in flight.
fn expect_in_flight(state: Result<RequestState<u32, ()>, ApiError>) -> Shared<WorkFuture<u32, ()>> {
    match state {
        Ok(RequestState::InFlight(work)) => work,
        other => unreachable!("{other:?}"),
    }
}

fn succeed_with_7(_: EntryHandle<u32, ()>) -> Ready<WorkResult<u32, ()>> {
    ready(Ok((7, None)))
}

fn fail(_: EntryHandle<u32, ()>) -> Ready<WorkResult<u32, ()>> {
    ready(Err(ApiError::TokenNotConfigured))
}

fn never_finish(_: EntryHandle<u32, ()>) -> futures::future::Pending<WorkResult<u32, ()>> {
    pending()
}

#[test]
fn a_success_is_replayed_only_for_the_same_request() {
    let (cache, _time) = new_cache();

    let first =
        expect_in_flight(cache.start_or_join(&request("a", "1"), succeed_with_7)).now_or_never();
    assert!(matches!(first, Some(Ok((7, None)))));

    let retry = cache.start_or_join(&request("a", "1"), never_finish);
    assert!(matches!(retry, Ok(RequestState::Completed(7, None))));

    let other = cache.start_or_join(&request("a", "2"), never_finish);
    assert!(matches!(other, Err(ApiError::IdempotencyMismatch)));
}

#[test]
fn a_guard_is_shared_only_while_a_caller_holds_it() {
    let (cache, _time) = new_cache();
    let start = |_| ready(Ok((7, Some(Rc::new(())))));
    let first = expect_in_flight(cache.start_or_join(&request("a", "1"), start)).now_or_never();

    let retry = cache.start_or_join(&request("a", "1"), never_finish);
    assert!(matches!(retry, Ok(RequestState::Completed(7, Some(_)))));

    drop((first, retry));
    let later = cache.start_or_join(&request("a", "1"), never_finish);
    assert!(matches!(later, Ok(RequestState::Completed(7, None))));
}

#[test]
fn a_failure_is_not_cached() {
    let (cache, _time) = new_cache();

    let first = expect_in_flight(cache.start_or_join(&request("a", "1"), fail)).now_or_never();
    assert!(matches!(first, Some(Err(_))));

    let retry =
        expect_in_flight(cache.start_or_join(&request("a", "2"), succeed_with_7)).now_or_never();
    assert!(matches!(retry, Some(Ok(_))));
}

#[test]
fn joined_work_continues_after_the_first_caller_disconnects() {
    let (cache, _time) = new_cache();
    let (sender, receiver) = tokio::sync::oneshot::channel::<()>();
    let start = |_| async {
        receiver.await.unwrap();
        Ok((7, None))
    };

    let mut first = expect_in_flight(cache.start_or_join(&request("a", "1"), start));
    assert!((&mut first).now_or_never().is_none());

    let mut second = expect_in_flight(cache.start_or_join(&request("a", "1"), never_finish));
    assert!(matches!(
        cache.start_or_join(&request("a", "2"), never_finish),
        Err(ApiError::IdempotencyMismatch)
    ));
    assert!((&mut second).now_or_never().is_none());

    drop(first);
    sender.send(()).unwrap();
    assert!(matches!(second.now_or_never(), Some(Ok(_))));
}

#[test]
fn a_request_abandoned_by_all_callers_is_forgotten() {
    let (cache, _time) = new_cache();
    drop(expect_in_flight(
        cache.start_or_join(&request("a", "1"), never_finish),
    ));

    let retry =
        expect_in_flight(cache.start_or_join(&request("a", "2"), succeed_with_7)).now_or_never();
    assert!(matches!(retry, Some(Ok(_))));
}

#[test]
fn cached_results_are_limited_in_number_and_age() {
    let (cache, time) = new_cache();
    for n in 0..2 * MAX_RESULTS {
        expect_in_flight(cache.start_or_join(&request(&n.to_string(), "1"), succeed_with_7))
            .now_or_never();
    }

    let table = cache.table.borrow();
    assert_eq!(table.entries.len(), MAX_RESULTS);
    assert_eq!(table.completed.len(), MAX_RESULTS);
    drop(table);

    time.advance(MAX_AGE + Duration::from_nanos(1));
    let last = (2 * MAX_RESULTS - 1).to_string();
    assert!(matches!(
        cache.start_or_join(&request(&last, "1"), succeed_with_7),
        Ok(RequestState::InFlight(_))
    ));
    assert_eq!(cache.table.borrow().entries.len(), 0);
}

#[test]
fn failures_and_abandoned_requests_do_not_evict_a_success() {
    let (cache, time) = new_cache();
    expect_in_flight(cache.start_or_join(&request("first", "1"), succeed_with_7)).now_or_never();

    for n in 0..2 * MAX_RESULTS {
        let key = n.to_string();
        expect_in_flight(cache.start_or_join(&request(&key, "1"), fail)).now_or_never();
        drop(expect_in_flight(
            cache.start_or_join(&request(&key, "2"), never_finish),
        ));
    }

    assert_eq!(cache.table.borrow().entries.len(), 1);

    time.advance(MAX_AGE);
    let retry = cache.start_or_join(&request("first", "1"), never_finish);
    assert!(matches!(retry, Ok(RequestState::Completed(7, None))));
}

#[test]
fn the_age_of_a_result_counts_from_its_completion() {
    let (cache, time) = new_cache();
    let (sender, receiver) = tokio::sync::oneshot::channel::<()>();
    let start = |_| async {
        receiver.await.unwrap();
        Ok((7, None))
    };

    let mut slow = expect_in_flight(cache.start_or_join(&request("a", "1"), start));
    assert!((&mut slow).now_or_never().is_none());

    time.advance(MAX_AGE);
    sender.send(()).unwrap();
    assert!(slow.now_or_never().is_some());

    time.advance(MAX_AGE);
    let retry = cache.start_or_join(&request("a", "1"), never_finish);
    assert!(matches!(retry, Ok(RequestState::Completed(7, None))));
}

#[test]
fn keys_must_be_short_and_printable() {
    assert!(IdempotencyKey::try_new(b"a b~", [0; 32]).is_ok());
    for invalid in [&b""[..], b"\xc3\xa4", b"a\tb", &[b'x'; MAX_KEY_LEN + 1]] {
        let result = IdempotencyKey::try_new(invalid, [0; 32]);
        assert!(matches!(result, Err(ApiError::InvalidParameter(_))));
    }
}
