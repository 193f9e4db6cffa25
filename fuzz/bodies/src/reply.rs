//! Fuzzes the replies of a server that claims to be Redis.

use pawl_backends::{
    redis::{mark, reply},
    redlock::votes::{VoteCounter, majority_holders},
};
use pawl_lock::{
    BackendToken,
    backend::{AcquireResponse, BusyReason, CallOutcome, ErrorCategory, RenewResponse},
    mark::MarkResponse,
    quorum::{Quorum, VoteResult},
};
use redis::Value;

/// Separates the replies of different nodes in the input.
const SEPARATOR: &[u8] = b"\n--\n";
const NODES: usize = 3;

/// Checks `input` as the replies of up to three nodes.
///
/// Only a reply that starts with `granted` is a grant, and Redlock grants only if a majority of
/// nodes does. Likewise, a caller may skip its work only if a majority reports the same hold. A
/// reply that cannot be parsed has an unknown outcome, and must not be treated as not applied.
pub fn reply(input: &[u8]) {
    let quorum = Quorum::try_new(NODES).unwrap();
    let mut votes = VoteCounter::new(quorum);
    let mut reported_holders = Vec::new();
    let mut refusing_holds = Vec::new();
    let mut grants = 0;

    for (node, bytes) in split_replies(input).into_iter().enumerate() {
        let Ok(value) = redis::parse_redis_value(bytes) else {
            continue;
        };
        check_single_reply(&value);

        let response = reply::decode(&value, reply::parse_acquire);
        grants += usize::from(matches!(response, Ok(AcquireResponse::Granted(_))));
        if let Ok(AcquireResponse::Busy(busy)) = &response {
            refusing_holds.extend(busy.holder.as_ref().map(|holder| holder.id));
        }
        votes.record(node, response);

        let inspected = reply::decode(&value, reply::parse_inspection);
        reported_holders.extend(
            inspected
                .into_iter()
                .flat_map(|inspection| inspection.holders),
        );
    }

    // A node reports a holder once for each of its holds, and any node may lie. Even so, the merged
    // result must not have more holders than were reported.
    assert!(majority_holders(quorum, reported_holders.clone()).len() <= reported_holders.len());

    let outstanding = votes.pending_nodes();
    assert_eq!(votes.time_out_pending(), outstanding);
    assert_eq!(votes.errors.len() + votes.vote_count(), NODES);

    match votes.result() {
        VoteResult::Undecided => panic!("the vote is undecided although no node is outstanding"),
        VoteResult::Granted(token) | VoteResult::TokensDiffer(token) => {
            assert!(quorum.is_majority(grants));
            assert!(votes.grants.iter().any(|(_, proposed)| *proposed == token));
        }
        VoteResult::Busy => assert!(quorum.is_majority(votes.vote_count())),
        VoteResult::Unreachable => assert!(!quorum.is_majority(votes.vote_count())),
    }

    let busy = votes.busy_info();
    assert_eq!(busy.ahead, None);
    if busy.reason.allows_skip() {
        let id = busy.holder.unwrap().id;
        refusing_holds.retain(|reported| *reported == id);
        assert!(quorum.is_majority(refusing_holds.len()));
    }
}

fn split_replies(mut input: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    while parts.len() + 1 < NODES
        && let Some(at) = input
            .windows(SEPARATOR.len())
            .position(|bytes| bytes == SEPARATOR)
    {
        parts.push(&input[..at]);
        input = &input[at + SEPARATOR.len()..];
    }
    parts.push(input);
    parts
}

/// Parses one reply as the response to each kind of call, and checks the results.
fn check_single_reply(value: &Value) {
    let starts_with =
        |word: &str| matches!(value, Value::BulkString(text) if text.starts_with(word.as_bytes()));

    match reply::decode(value, reply::parse_acquire) {
        Ok(AcquireResponse::Granted(granted)) => {
            assert!(starts_with("granted "));
            assert!((1..=BackendToken::MAX.millis()).contains(&granted.token.millis()));
        }
        Ok(AcquireResponse::Busy(busy)) => {
            assert!(starts_with("busy"));
            let is_paused = busy.reason == BusyReason::Recovering;
            assert_eq!(is_paused, starts_with("busy recovering"));
            assert_ne!(busy.retry_in, Some(std::time::Duration::ZERO));
        }
        Err(error) => {
            assert_eq!(error.category(), ErrorCategory::Protocol);
            assert_eq!(error.outcome(), CallOutcome::Unknown);
        }
    }

    for requests in [1, 3] {
        if let Ok(renewed) = reply::decode(value, |text| reply::parse_renewals(text, requests)) {
            assert_eq!(renewed.len(), requests);
            let is_extended = matches!(renewed[0], Some(RenewResponse::Extended { .. }));
            assert_eq!(is_extended, starts_with("extended"));
        }
    }

    for has_next in [false, true] {
        if let Ok(released) = reply::decode(value, |text| reply::parse_release(text, has_next)) {
            assert_eq!(released.next.is_some(), has_next);
            assert_eq!(released.was_owner, starts_with("1"));
        }
    }

    let is_settled = *value == Value::BulkString(b"settled".to_vec());
    assert_eq!(
        reply::decode(value, reply::parse_abandon).is_ok(),
        is_settled
    );
    if let Ok(Some(raised)) = reply::decode(value, reply::parse_raise) {
        assert!(raised.millis() > 0);
    }
    let _ = reply::decode(value, reply::parse_probe);

    if let Ok(Some(mark)) = mark::decode(value, None) {
        assert!(!mark.is_done && mark.occurrence_count > 0);
    }
    let change = reply::decode(value, reply::parse_mark_change);
    assert_eq!(
        change.is_ok_and(|response| response == MarkResponse::Applied),
        *value == Value::BulkString(b"applied".to_vec())
    );
}
