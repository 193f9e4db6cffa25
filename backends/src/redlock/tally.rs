//! Counts the nodes' votes on an attempt. This module is pure: it uses no sockets and no clock.

use std::time::Duration;

use pawl_lock::{
    BackendError, BackendToken,
    backend::{AcquireResponse, BusyInfo, Holder, RemoteWaiter},
    quorum::{Ballot, Quorum, Vote, VoteResult},
};

/// The nodes' responses to an attempt so far.
#[derive(Debug)]
pub struct Tally {
    quorum: Quorum,
    ballot: Ballot,
    /// The indices of the nodes that granted the attempt, with the tokens that they assigned.
    pub granted: Vec<(usize, BackendToken)>,
    /// The largest token that those nodes had assigned before. Every majority includes a node that
    /// knows the previous hold.
    pub previous: Option<BackendToken>,
    refusals: Vec<BusyInfo>,
    /// The errors of the nodes that did not vote, including timeouts.
    pub errors: Vec<BackendError>,
    heard: Vec<bool>,
    wanted: Option<RemoteWaiter>,
}

impl Tally {
    /// Creates a counter without any votes.
    pub fn new(quorum: Quorum) -> Self {
        Self {
            quorum,
            ballot: Ballot::new(quorum),
            granted: Vec::new(),
            previous: None,
            refusals: Vec::new(),
            errors: Vec::new(),
            heard: vec![false; quorum.nodes()],
            wanted: None,
        }
    }

    /// Records a node's response. `node` must be less than [`Quorum::nodes`], and each node may be
    /// recorded only once.
    pub fn note(&mut self, node: usize, answer: Result<AcquireResponse, BackendError>) {
        self.heard[node] = true;

        let vote = match answer {
            Ok(AcquireResponse::Granted(granted)) => {
                self.granted.push((node, granted.token));
                self.previous = self.previous.max(granted.previous);
                self.wanted = oldest(self.wanted, granted.wanted);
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

        self.ballot.count(vote);
    }

    /// Records a timeout for every node that has not responded, and returns their indices.
    pub fn close(&mut self) -> Vec<usize> {
        let late: Vec<usize> = (0..self.heard.len())
            .filter(|node| !self.heard[*node])
            .collect();
        for node in &late {
            self.note(*node, Err(BackendError::timeout()));
        }
        late
    }

    /// Returns the result of the votes so far.
    pub fn verdict(&self) -> VoteResult {
        self.ballot.result()
    }

    /// Returns the indices of the nodes that have not responded.
    pub fn open(&self) -> Vec<usize> {
        (0..self.heard.len())
            .filter(|node| !self.heard[*node])
            .collect()
    }

    /// Returns the number of nodes that granted or refused the attempt.
    pub fn answered(&self) -> usize {
        self.granted.len() + self.refusals.len()
    }

    /// Returns the oldest waiter that any node reported.
    pub const fn wanted(&self) -> Option<RemoteWaiter> {
        self.wanted
    }

    /// Combines the nodes' refusals into the response for a refused attempt.
    pub fn busy(&self) -> BusyInfo {
        let holders = || self.refusals.iter().filter_map(|busy| busy.holder.clone());
        // If no holder has a majority, a hold is just being granted or released. Report one of the
        // holders anyway, preferring one that may be idle.
        let differing = || holders().max_by_key(|holder| holder.may_be_idle);
        let times = self.refusals.iter().filter_map(|busy| busy.retry_in);

        BusyInfo {
            holder: held(self.quorum, holders()).pop().or_else(differing),
            // Queue entries only serve to receive hints, so they have no order.
            ahead: None,
            retry_in: self
                .ballot
                .retry_in(times.collect())
                .filter(|retry| *retry > Duration::ZERO),
            is_overdue: false,
        }
    }
}

/// Returns the waiter that has been waiting longer.
pub(super) fn oldest(
    one: Option<RemoteWaiter>,
    other: Option<RemoteWaiter>,
) -> Option<RemoteWaiter> {
    one.into_iter().chain(other).max_by_key(|wanted| wanted.age)
}

/// Returns the holders that a majority of the nodes reports, matched by token and mode. The other
/// fields come from the node that reports the latest expiry.
pub fn held(quorum: Quorum, shown: impl IntoIterator<Item = Holder>) -> Vec<Holder> {
    let mut found: Vec<(usize, Holder)> = Vec::new();
    for holder in shown {
        let known = found
            .iter_mut()
            .find(|(_, known)| known.token == holder.token && known.mode == holder.mode);
        match known {
            Some((count, known)) => {
                *count += 1;
                if known.expires_in < holder.expires_in {
                    *known = holder;
                }
            }
            None => found.push((1, holder)),
        }
    }

    found.retain(|(count, _)| quorum.is_majority(*count));
    found.into_iter().map(|(_, holder)| holder).collect()
}

#[cfg(test)]
mod tests {
    use pawl_lock::{Owner, backend::HoldGrant, lease::LockMode};

    use super::*;

    fn holder(token: u64, owner: &str, expires: u64) -> Holder {
        Holder {
            owner: Owner::try_new(owner).unwrap(),
            mode: LockMode::Exclusive,
            token: BackendToken::try_new(token).ok(),
            held_for: None,
            expires_in: Some(Duration::from_secs(expires)),
            may_be_idle: false,
        }
    }

    fn refusal(holder: Holder) -> Result<AcquireResponse, BackendError> {
        Ok(AcquireResponse::Busy(BusyInfo {
            retry_in: holder.expires_in,
            holder: Some(holder),
            ahead: Some(3),
            is_overdue: false,
        }))
    }

    #[test]
    fn a_holder_is_one_that_a_majority_shows() {
        let mut tally = Tally::new(Quorum::try_new(5).unwrap());
        tally.note(0, refusal(holder(7, "before", 5)));
        tally.note(3, refusal(holder(9, "a loser of the vote", 1)));
        tally.note(1, refusal(holder(7, "after", 6)));
        assert_eq!(tally.verdict(), VoteResult::Busy);
        tally.note(2, refusal(holder(7, "before", 4)));

        let busy = tally.busy();
        assert_eq!(busy.holder, Some(holder(7, "after", 6)));
        assert_eq!(busy.retry_in, Some(Duration::from_secs(5)));
        assert_eq!(busy.ahead, None);
    }

    /// Nodes disagree while a hold is being released or granted. If the refusal named no holder,
    /// the caller would be refused immediately.
    #[test]
    fn a_refusal_has_a_holder_though_the_nodes_disagree() {
        let mut tally = Tally::new(Quorum::try_new(3).unwrap());
        let idle = Holder {
            may_be_idle: true,
            ..holder(7, "a", 9)
        };

        tally.note(0, refusal(idle.clone()));
        tally.note(1, refusal(holder(8, "b", 9)));

        assert_eq!(tally.busy().holder, Some(idle));
    }

    #[test]
    fn the_late_are_silent_and_named() {
        let mut tally = Tally::new(Quorum::try_new(3).unwrap());
        let granted = HoldGrant {
            token: BackendToken::MIN,
            previous: None,
            session: 0,
            valid_for: None,
            wanted: Some(RemoteWaiter {
                mode: LockMode::Shared,
                age: Duration::from_secs(4),
            }),
        };

        tally.note(1, Ok(AcquireResponse::Granted(granted)));

        assert_eq!(tally.open(), [0, 2]);
        assert_eq!(tally.close(), [0, 2]);
        assert_eq!(tally.verdict(), VoteResult::Unreachable);
        assert_eq!((tally.answered(), tally.errors.len()), (1, 2));
        assert_eq!(tally.wanted(), granted.wanted);
    }
}
