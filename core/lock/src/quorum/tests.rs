use proptest::{collection::vec, prelude::*, sample::select};

use super::*;
use node::{assign, raise};

#[path = "../../tests/model_redlock/node.rs"]
mod node;

fn quorum(nodes: usize) -> Quorum {
    Quorum::try_new(nodes).unwrap()
}

fn token(number: u64) -> BackendToken {
    BackendToken::try_new(number).unwrap()
}

fn result_of(nodes: usize, votes: &[Vote]) -> VoteResult {
    let mut ballot = Ballot::new(quorum(nodes));
    for vote in votes {
        ballot.add_vote(*vote);
    }
    ballot.result()
}

#[test]
fn node_count_must_be_odd_and_from_three_to_fifteen() {
    let valid: Vec<usize> = (0..40).filter(|n| Quorum::try_new(*n).is_ok()).collect();
    assert_eq!(valid, [3, 5, 7, 9, 11, 13, 15]);
    assert_eq!([3, 5, 15].map(|n| quorum(n).majority()), [2, 3, 8]);
    assert!(Quorum::try_new(usize::MAX).is_err());
}

#[test]
fn result_is_decided_as_early_as_possible() {
    use Vote::{Granted, Refused, Silent};
    let low = Granted(token(7));
    let high = Granted(token(9));

    for (votes, expected) in [
        (&[][..], VoteResult::Undecided),
        (&[low, low], VoteResult::Undecided),
        (&[low, low, low], VoteResult::Granted(token(7))),
        (
            &[low, Silent, low, Silent, low],
            VoteResult::Granted(token(7)),
        ),
        (&[low, high, low], VoteResult::TokensDiffer(token(9))),
        (&[high, low, low, low], VoteResult::Granted(token(7))),
        (&[Refused, Refused], VoteResult::Undecided),
        (&[Refused, Refused, Refused], VoteResult::Busy),
        (&[low, Refused, Refused, Silent], VoteResult::Busy),
        (&[low, low, Refused, Refused, Silent], VoteResult::Busy),
        (&[Refused, Silent, Silent], VoteResult::Undecided),
        (&[Refused, Silent, Silent, low], VoteResult::Undecided),
        (&[Silent, Silent], VoteResult::Undecided),
        (&[Silent, Silent, Silent], VoteResult::Unreachable),
        (&[low, Silent, Silent, Silent], VoteResult::Unreachable),
    ] {
        assert_eq!(result_of(5, votes), expected, "{votes:?}");
    }
}

#[test]
fn the_retry_hint_waits_for_enough_nodes_to_be_free() {
    let seconds = |values: &[u64]| {
        values
            .iter()
            .map(|n| Duration::from_secs(*n))
            .collect::<Vec<_>>()
    };
    let mut ballot = Ballot::new(quorum(5));
    ballot.add_vote(Vote::Granted(token(1)));

    assert_eq!(
        ballot.retry_in(seconds(&[9, 2, 5])),
        Some(Duration::from_secs(5))
    );
    assert_eq!(ballot.retry_in(seconds(&[9])), None);
    assert_eq!(Ballot::new(quorum(3)).retry_in(Vec::new()), None);
}

#[test]
fn a_restarted_node_counts_once_its_lost_holds_have_expired() {
    let ttl = Ttl::try_new(Duration::from_secs(5)).unwrap();
    assert!(!is_eligible(Duration::ZERO, ttl));
    assert!(!is_eligible(Duration::from_secs(6), ttl));
    assert!(is_eligible(Duration::from_millis(6_001), ttl));
}

#[test]
fn a_grant_is_not_valid_at_its_deadline() {
    let ttl = Ttl::try_new(Duration::from_secs(1)).unwrap();
    let start = Instant::from_nanos(5);
    let after = |millis| start.saturating_add(Duration::from_millis(millis));

    assert!(is_still_valid(start, after(987), ttl));
    // The deadline is the ttl minus 1 % and 2 ms, which is 988 ms after the start.
    assert!(!is_still_valid(start, after(988), ttl));
}

fn any_vote() -> impl Strategy<Value = Vote> {
    prop_oneof![
        (1..4_u64).prop_map(|n| Vote::Granted(token(n))),
        Just(Vote::Refused),
        Just(Vote::Silent),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4_000))]

    /// Later votes never change a decided result, and the result is decided once all nodes have
    /// voted.
    #[test]
    fn decided_results_are_final(nodes in select(vec![3, 5, 7, 15]), votes in vec(any_vote(), 15)) {
        let mut ballot = Ballot::new(quorum(nodes));
        let mut last = VoteResult::Undecided;
        for vote in &votes[..nodes] {
            ballot.add_vote(*vote);
            let result = ballot.result();
            match last {
                VoteResult::Undecided => {}
                // Later votes can only turn a disagreement into an agreement.
                VoteResult::TokensDiffer(_) => prop_assert!(matches!(result, VoteResult::TokensDiffer(_) | VoteResult::Granted(_))),
                _ => prop_assert_eq!(result, last),
            }
            last = result;
        }

        prop_assert_ne!(last, VoteResult::Undecided);
    }

    /// Attempts reach the nodes in any order and with any proposals. The tokens that majorities
    /// agree on are unique, and a later attempt gets a larger number than all of them.
    #[test]
    fn tokens_are_unique_and_increase(
        // For each attempt: its proposal, the round in which it reaches each of the 5 nodes, and
        // which of its requests to raise are delivered (4 steps for each node).
        attempts in vec((1..40_u64, vec(0..3_usize, 5), vec(any::<bool>(), 20)), 2..6),
    ) {
        let quorum = quorum(5);
        let mut last = [0_u64; 5];
        let mut decided: Vec<u64> = Vec::new();
        // All attempts hold the key at once in shared mode, which is the worst case for uniqueness.
        let mut assigned: Vec<[Option<u64>; 5]> = vec![[None; 5]; attempts.len()];

        for round in 0..3 {
            for (index, (proposed, arrival_round, _)) in attempts.iter().enumerate() {
                for node in 0..5 {
                    if arrival_round[node] == round {
                        last[node] = assign(last[node], *proposed);
                        assigned[index][node] = Some(last[node]);
                    }
                }
            }
        }

        // Each attempt raises its numbers until a majority agrees. Some requests are lost.
        for (index, (_, _, is_delivered)) in attempts.iter().enumerate() {
            let before = decided.clone();
            for step in 0..4 {
                let numbers: Vec<BackendToken> =
                    assigned[index].iter().flatten().map(|number| token(*number)).collect();
                if let Some(agreed) = quorum.agreed_token(&numbers) {
                    prop_assert!(!before.contains(&agreed.millis()), "{agreed} twice");
                    decided.push(agreed.millis());
                    break;
                }
                let Some(largest) = numbers.iter().max() else { break };
                for node in 0..5 {
                    if let (Some(number), true) = (assigned[index][node], is_delivered[step * 5 + node]) {
                        let raised = raise(last[node], number, largest.millis());
                        last[node] = last[node].max(raised);
                        assigned[index][node] = Some(raised);
                    }
                }
            }
        }

        // An attempt that comes after all others gets a larger number, whichever majority it
        // reaches.
        if let Some(highest) = decided.iter().max() {
            for first in 0..3 {
                let numbers = (first..first + 3).map(|node| assign(last[node], 1));
                prop_assert!(numbers.max() > Some(*highest));
            }
        }
    }
}
