//! Counts the nodes' votes on an attempt. This module is pure: it uses no sockets and no clock.

use std::time::Duration;

use pawl_lock::{
    BackendError, BackendToken,
    backend::{AcquireResponse, BusyInfo, BusyReason, Holder, RemoteWaiter},
    quorum::{Ballot, Quorum, Vote, VoteResult},
};

/// The nodes' responses to an attempt so far.
#[derive(Debug)]
pub struct VoteCounter {
    quorum: Quorum,
    ballot: Ballot,
    /// The indices of the nodes that granted the attempt, with the tokens that they assigned.
    pub grants: Vec<(usize, BackendToken)>,
    /// The largest token that those nodes had assigned before. Every majority includes a node that
    /// knows the previous hold.
    pub previous_token: Option<BackendToken>,
    refusals: Vec<BusyInfo>,
    /// The errors of the nodes that did not vote, including timeouts.
    pub errors: Vec<BackendError>,
    has_responded: Vec<bool>,
    oldest_waiter: Option<RemoteWaiter>,
}

impl VoteCounter {
    /// Creates a counter without any votes.
    pub fn new(quorum: Quorum) -> Self {
        Self {
            quorum,
            ballot: Ballot::new(quorum),
            grants: Vec::new(),
            previous_token: None,
            refusals: Vec::new(),
            errors: Vec::new(),
            has_responded: vec![false; quorum.nodes()],
            oldest_waiter: None,
        }
    }

    /// Records a node's response. `node` must be less than [`Quorum::nodes`], and each node may be
    /// recorded only once.
    pub fn record(&mut self, node: usize, response: Result<AcquireResponse, BackendError>) {
        self.has_responded[node] = true;

        let vote = match response {
            Ok(AcquireResponse::Granted(granted)) => {
                self.grants.push((node, granted.token));
                self.previous_token = self.previous_token.max(granted.previous);
                self.oldest_waiter = older_waiter(self.oldest_waiter, granted.remote_waiter);
                Vote::Granted(granted.token)
            }
            Ok(AcquireResponse::Busy(busy)) => {
                self.refusals.push(busy);
                Vote::Refused
            }
            Err(error) => {
                self.errors.push(error);
                Vote::Silent
            }
        };

        self.ballot.add_vote(vote);
    }

    /// Records a timeout for every node that has not responded, and returns their indices.
    pub fn time_out_pending(&mut self) -> Vec<usize> {
        let pending_nodes = self.pending_nodes();
        for node in &pending_nodes {
            self.record(*node, Err(BackendError::timeout()));
        }
        pending_nodes
    }

    /// Returns the result of the votes so far.
    pub fn result(&self) -> VoteResult {
        self.ballot.result()
    }

    /// Returns whether the pending votes can change neither the result nor the reason for it.
    pub fn is_decided(&self) -> bool {
        let pending = self.has_responded.iter().filter(|has| !**has).count();
        match self.result() {
            VoteResult::Undecided => false,
            VoteResult::Granted(_) | VoteResult::TokensDiffer(_) => true,
            VoteResult::Busy => {
                let holders: Vec<_> = self.holders().collect();
                !may_gain_majority(self.quorum, &holders, pending)
            }
            // The other nodes determine how many of the restarted ones a majority has to wait for.
            VoteResult::Unreachable => {
                pending == 0
                    || self
                        .errors
                        .iter()
                        .all(|error| error.recovers_at().is_none())
            }
        }
    }

    /// Returns the indices of the nodes that have not responded.
    pub fn pending_nodes(&self) -> Vec<usize> {
        (0..self.has_responded.len())
            .filter(|node| !self.has_responded[*node])
            .collect()
    }

    /// Returns the indices of the nodes that granted the attempt.
    pub fn granting_nodes(&self) -> Vec<usize> {
        self.grants.iter().map(|(node, _)| *node).collect()
    }

    /// Returns the number of nodes that granted or refused the attempt.
    pub fn vote_count(&self) -> usize {
        self.grants.len() + self.refusals.len()
    }

    /// Returns the oldest waiter that any node reported.
    pub const fn oldest_waiter(&self) -> Option<RemoteWaiter> {
        self.oldest_waiter
    }

    fn holders(&self) -> impl Iterator<Item = Holder> {
        self.refusals.iter().filter_map(|busy| busy.holder.clone())
    }

    /// Combines the nodes' refusals into the response for a refused attempt.
    pub fn busy_info(&self) -> BusyInfo {
        let (reason, holder) = match majority_holders(self.quorum, self.holders()).pop() {
            Some(holder) => (holder.reason, Some(holder)),
            // A hold without a majority is no holder. One that may be idle is named anyway, because
            // a try-lock has to ask for its release.
            None => (
                self.reason_without_holder(),
                self.holders().find(|holder| holder.may_be_idle),
            ),
        };
        let retry_hints = self.refusals.iter().filter_map(|busy| busy.retry_in);

        BusyInfo {
            reason,
            holder,
            // Queue entries only serve to receive hints, so they have no order.
            ahead: None,
            // The holds of a split vote are undone long before they expire.
            retry_in: self
                .ballot
                .retry_in(retry_hints.collect())
                .filter(|retry| *retry > Duration::ZERO && reason != BusyReason::Contended),
            refresh_in: None,
        }
    }

    /// Returns the reason for a refusal if no hold has a majority. That is a lock delay or an
    /// earlier waiter if it explains at least half of the refusals, and otherwise a split vote.
    fn reason_without_holder(&self) -> BusyReason {
        let count = |reason| {
            let has_reason = |busy: &&BusyInfo| busy.reason == reason;
            self.refusals.iter().filter(has_reason).count()
        };

        [BusyReason::LockDelay, BusyReason::Reserved]
            .into_iter()
            .find(|reason| count(*reason) >= self.refusals.len().div_ceil(2).max(1))
            .unwrap_or(BusyReason::Contended)
    }
}

/// Returns the waiter that has been waiting longer.
pub(super) fn older_waiter(
    one: Option<RemoteWaiter>,
    other: Option<RemoteWaiter>,
) -> Option<RemoteWaiter> {
    one.into_iter().chain(other).max_by_key(|waiter| waiter.age)
}

/// Returns the holders that a majority of the nodes reports. Their times and their owners come
/// from the node that reports the latest expiry.
pub fn majority_holders(quorum: Quorum, reported: impl IntoIterator<Item = Holder>) -> Vec<Holder> {
    let mut counts = count_holders(reported);
    counts.retain(|(count, _)| quorum.is_majority(*count));
    counts.into_iter().map(|(_, holder)| holder).collect()
}

/// Returns whether the `pending` responses could give a reported holder a majority that it does not
/// have yet.
pub(super) fn may_gain_majority(quorum: Quorum, reported: &[Holder], pending: usize) -> bool {
    let counts = count_holders(reported.iter().cloned());
    counts
        .iter()
        .any(|(count, _)| !quorum.is_majority(*count) && quorum.is_majority(count + pending))
}

/// Returns each distinct hold with the number of nodes that report it.
///
/// The token alone does not identify a hold, because contenders that start in the same millisecond
/// get the same token from different nodes.
fn count_holders(reported: impl IntoIterator<Item = Holder>) -> Vec<(usize, Holder)> {
    let mut counts: Vec<(usize, Holder)> = Vec::new();
    for holder in reported {
        let known = counts
            .iter_mut()
            .find(|(_, known)| (known.id, known.token) == (holder.id, holder.token));
        match known {
            Some((count, known)) => {
                *count += 1;
                if known.expires_in < holder.expires_in {
                    *known = holder;
                }
            }
            None => counts.push((1, holder)),
        }
    }
    counts
}

#[cfg(test)]
mod tests {
    use pawl_lock::{HoldId, Instant, Owner, backend::HoldGrant, lease::LockMode};

    use super::*;

    fn holder(token: u64, owner: &str, expires: u64) -> Holder {
        Holder {
            id: Some(HoldId::from_bits(token.into())),
            owner: Owner::try_new(owner).unwrap(),
            host: None,
            mode: LockMode::Exclusive,
            token: BackendToken::try_new(token).ok(),
            held_for: None,
            expires_in: Some(Duration::from_secs(expires)),
            may_be_idle: false,
            reason: BusyReason::Held,
        }
    }

    fn refusal(holder: Holder) -> Result<AcquireResponse, BackendError> {
        Ok(AcquireResponse::Busy(BusyInfo {
            reason: holder.reason,
            retry_in: holder.expires_in,
            holder: Some(holder),
            ahead: Some(3),
            refresh_in: None,
        }))
    }

    #[test]
    fn refusal_names_the_holder_that_a_majority_reports() {
        let mut votes = VoteCounter::new(Quorum::try_new(5).unwrap());
        votes.record(0, refusal(holder(7, "before", 5)));
        votes.record(3, refusal(holder(9, "a loser of the vote", 1)));
        votes.record(1, refusal(holder(7, "after", 6)));
        assert_eq!(votes.result(), VoteResult::Busy);
        assert!(!votes.is_decided(), "the holder may have a majority");
        votes.record(2, refusal(holder(7, "before", 4)));
        assert!(votes.is_decided());

        let busy = votes.busy_info();
        assert_eq!(busy.reason, BusyReason::Held);
        assert_eq!(busy.holder, Some(holder(7, "after", 6)));
        assert_eq!(busy.retry_in, Some(Duration::from_secs(5)));
        assert_eq!(busy.ahead, None);
    }

    #[test]
    fn contenders_with_the_same_token_make_no_majority() {
        let mut votes = VoteCounter::new(Quorum::try_new(3).unwrap());
        for node in 0..3 {
            let contender = Holder {
                id: Some(HoldId::from_bits(node as u128)),
                ..holder(7, "job", 9)
            };
            votes.record(node, refusal(contender));
        }

        assert_eq!(votes.busy_info(), BusyInfo::new(BusyReason::Contended));
    }

    #[test]
    fn a_restarted_node_makes_a_failed_vote_wait_for_the_others() {
        let mut votes = VoteCounter::new(Quorum::try_new(3).unwrap());
        votes.record(0, Err(BackendError::timeout()));
        votes.record(1, Err(BackendError::recovering(Instant::default(), "")));

        assert_eq!(votes.result(), VoteResult::Unreachable);
        assert!(!votes.is_decided());
    }

    /// Nodes disagree while a hold is being released or granted. If the refusal named no holder,
    /// the engine could not see that the holder may be idle, and a try-lock would fail immediately.
    #[test]
    fn refusal_names_an_idle_holder_even_if_the_nodes_disagree() {
        let mut votes = VoteCounter::new(Quorum::try_new(3).unwrap());
        let idle = Holder {
            may_be_idle: true,
            ..holder(7, "a", 9)
        };

        votes.record(0, refusal(idle.clone()));
        votes.record(1, refusal(holder(8, "b", 9)));

        assert_eq!(votes.busy_info().holder, Some(idle));
    }

    #[test]
    fn pending_nodes_are_recorded_as_timeouts() {
        let mut votes = VoteCounter::new(Quorum::try_new(3).unwrap());
        let granted = HoldGrant {
            token: BackendToken::MIN,
            previous: None,
            session: 0,
            valid_for: None,
            remote_waiter: Some(RemoteWaiter {
                mode: LockMode::Shared,
                age: Duration::from_secs(4),
            }),
        };

        votes.record(1, Ok(AcquireResponse::Granted(granted)));

        assert_eq!(votes.pending_nodes(), [0, 2]);
        assert_eq!(votes.time_out_pending(), [0, 2]);
        assert_eq!(votes.result(), VoteResult::Unreachable);
        assert_eq!((votes.vote_count(), votes.errors.len()), (1, 2));
        assert_eq!(votes.oldest_waiter(), granted.remote_waiter);
    }
}
