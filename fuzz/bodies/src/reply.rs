//! Fuzzes the replies of a server that claims to be Redis.

use pawl_backends::{
    redis::reply,
    redlock::tally::{Tally, held},
};
use pawl_lock::{
    BackendToken, FencingToken,
    backend::{AcquireResponse, CallOutcome, ErrorCategory, FenceResult, RenewResponse},
    quorum::{Quorum, VoteResult},
};
use redis::Value;

/// Separates the replies of different nodes in the input.
const END: &[u8] = b"\n--\n";
const NODES: usize = 3;

/// Checks `input` as the replies of up to three nodes.
///
/// Only a reply that starts with `granted` is a grant, and Redlock grants only if a majority of
/// nodes does. A reply that cannot be parsed has an unknown outcome, and must not be treated as not
/// applied.
pub fn reply(input: &[u8]) {
    let quorum = Quorum::try_new(NODES).unwrap();
    let mut tally = Tally::new(quorum);
    let mut shown = Vec::new();
    let mut grants = 0;

    for (node, bytes) in split(input).into_iter().enumerate() {
        let Ok(value) = redis::parse_redis_value(bytes) else {
            continue;
        };
        alone(&value);

        let answer = reply::read(&value, reply::acquired);
        grants += usize::from(matches!(answer, Ok(AcquireResponse::Granted(_))));
        tally.note(node, answer);

        let inspected = reply::read(&value, reply::inspected);
        shown.extend(inspected.into_iter().flat_map(|seen| seen.holders));
    }

    // A node reports a holder once for each of its holds, and any node may lie. Even so, the merged
    // result must not have more holders than were reported.
    assert!(held(quorum, shown.clone()).len() <= shown.len());

    let open = tally.open();
    assert_eq!(tally.close(), open);
    assert_eq!(tally.errors.len() + tally.answered(), NODES);

    match tally.verdict() {
        VoteResult::Undecided => panic!("the vote is undecided although no node is outstanding"),
        VoteResult::Granted(token) | VoteResult::Raise(token) => {
            assert!(quorum.is_majority(grants));
            assert!(tally.granted.iter().any(|(_, given)| *given == token));
        }
        VoteResult::Busy => assert!(quorum.is_majority(tally.answered())),
        VoteResult::Unreachable => assert!(!quorum.is_majority(tally.answered())),
    }
    assert_eq!(tally.busy().ahead, None);
}

fn split(mut input: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    while parts.len() + 1 < NODES
        && let Some(at) = input.windows(END.len()).position(|bytes| bytes == END)
    {
        parts.push(&input[..at]);
        input = &input[at + END.len()..];
    }
    parts.push(input);
    parts
}

/// Parses one reply as the response to each kind of call, and checks the results.
fn alone(value: &Value) {
    let says =
        |word: &str| matches!(value, Value::BulkString(text) if text.starts_with(word.as_bytes()));

    match reply::read(value, reply::acquired) {
        Ok(AcquireResponse::Granted(granted)) => {
            assert!(says("granted "));
            assert!((1..=BackendToken::MAX.get()).contains(&granted.token.get()));
        }
        Ok(AcquireResponse::Busy(busy)) => {
            assert!(says("busy"));
            assert_ne!(busy.retry_in, Some(std::time::Duration::ZERO));
        }
        Err(error) => {
            assert_eq!(error.category(), ErrorCategory::Protocol);
            assert_eq!(error.outcome(), CallOutcome::Unknown);
        }
    }

    for requests in [1, 3] {
        if let Ok(renewed) = reply::read(value, |text| reply::renewed(text, requests)) {
            assert_eq!(renewed.len(), requests);
            let is_extended = matches!(renewed[0], Some(RenewResponse::Extended { .. }));
            assert_eq!(is_extended, says("extended"));
        }
    }

    for has_next in [false, true] {
        if let Ok(released) = reply::read(value, |text| reply::released(text, has_next)) {
            assert_eq!(released.next.is_some(), has_next);
            assert_eq!(released.was_owner, says("1"));
        }
    }

    let is_settled = *value == Value::BulkString(b"settled".to_vec());
    assert_eq!(reply::read(value, reply::abandoned).is_ok(), is_settled);
    if let Ok(Some(raised)) = reply::read(value, reply::raised) {
        assert!(raised.get() > 0);
    }
    if let Ok(FenceResult::Stale { highest }) = reply::read(value, reply::fenced) {
        assert!(FencingToken::try_new(highest.get()).is_ok());
    }
    let _ = reply::read(value, reply::probed);
}
