//! Majority decisions among independent nodes: the Redlock algorithm, extended with increasing
//! fencing tokens.
//!
//! Like the rest of this crate, this module is pure: it computes a result from the votes of the
//! nodes. The model checks in `tests/model_redlock/` use the same functions.
//!
//! # Why it is correct
//! * **Exclusion.** A hold is granted once a majority of nodes has granted it. Any two majorities
//!   share a node, and a node grants only one exclusive hold at a time. A node that lost its data
//!   would break this, so a restarted node's vote is ignored until the longest hold that it may
//!   have lost has expired ([`is_eligible`]).
//! * **Tokens.** Each node assigns increasing numbers, which stand for ranges of
//!   [fencing tokens](crate::token) that never overlap, and never the same one to two holds. A
//!   hold's token is a number that a *majority* assigned to it, so two holds cannot have the same
//!   token. The majority of a later hold shares a node with that of every earlier hold, and that
//!   node has moved on to larger numbers by then. If the first responses disagree, the caller
//!   requests that the nodes assign the largest of their numbers ([`VoteResult::TokensDiffer`])
//!   until a majority agrees. A node that lost its data continues from the clock, so tokens that
//!   were ahead of it can decrease or repeat (see `docs/guarantees.md`).
//! * **Validity.** A grant is valid only for the part of the ttl that remains when the responses
//!   arrive ([`is_still_valid`]).
//! * **Repairs.** A holder copies its hold to the nodes that lack it, and later renewals count the
//!   copies. A restarted node may have lost its vote for another attempt, which must not be
//!   combined with a vote that is cast after such a renewal. So votes grant a hold by themselves
//!   only within a second ([`are_votes_fresh`]), and a node gets no copy in its first second
//!   ([`accepts_repairs`]). Slower votes need the second phase, which shows that a majority had the
//!   hold at the same time.
//!
//! Source: <https://redis.io/docs/latest/develop/use/patterns/distributed-locks/>. The tokens, the
//! repairs and the rule for restarted nodes are additions of this crate.

use std::time::Duration;

use crate::{
    time::{Deadline, Instant, Ttl},
    token::BackendToken,
};

/// The granularity of a node's uptime. A node computes its uptime from whole seconds, so the value
/// may be almost one second too large.
pub const UPTIME_GRANULARITY: Duration = Duration::from_secs(1);

/// The time within which the votes on an attempt must arrive to need no confirmation. All sidecars
/// must use the same value.
const VOTE_WINDOW: Duration = Duration::from_secs(1);

/// The number of nodes that vote. It is odd, and from 3 to 15.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Quorum(u8);

/// The error for a number of nodes that is even or out of range.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("expected an odd number of nodes between 3 and 15, found {0}")]
pub struct InvalidQuorumError(usize);

/// One node's response to an attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Vote {
    /// The node granted the hold, and assigned this number to it.
    Granted(BackendToken),
    /// The node has a conflicting hold.
    Refused,
    /// The node did not respond, or restarted too recently for its vote to count.
    Silent,
}

/// The result of the votes so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VoteResult {
    /// More votes are needed.
    Undecided,
    /// A majority granted the hold and assigned this token to it.
    Granted(BackendToken),
    /// A majority granted the hold, but disagrees on its token. The caller must request that the
    /// nodes assign this number, which is the largest so far.
    TokensDiffer(BackendToken),
    /// A majority of nodes responded, but the attempt can no longer win: the key is held, or the
    /// vote was split.
    Busy,
    /// Too few nodes responded to form a majority.
    Unreachable,
}

/// Collects the votes on one attempt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ballot {
    quorum: Quorum,
    granted: Vec<BackendToken>,
    refused: usize,
    silent: usize,
}

impl Quorum {
    /// The minimum number of nodes.
    pub const MIN_NODES: usize = 3;
    /// The maximum number of nodes.
    pub const MAX_NODES: usize = 15;

    /// Creates a quorum of `nodes` nodes.
    ///
    /// # Errors
    /// Fails unless `nodes` is odd and from [`Quorum::MIN_NODES`] to [`Quorum::MAX_NODES`].
    pub fn try_new(nodes: usize) -> Result<Self, InvalidQuorumError> {
        match u8::try_from(nodes) {
            Ok(count) if nodes % 2 == 1 && (Self::MIN_NODES..=Self::MAX_NODES).contains(&nodes) => {
                Ok(Self(count))
            }
            _ => Err(InvalidQuorumError(nodes)),
        }
    }

    /// Returns the total number of nodes.
    pub const fn nodes(self) -> usize {
        self.0 as usize
    }

    /// Returns the smallest number of nodes that forms a majority.
    pub const fn majority(self) -> usize {
        self.nodes() / 2 + 1
    }

    /// Returns whether `count` nodes form a majority.
    pub const fn is_majority(self, count: usize) -> bool {
        count >= self.majority()
    }

    /// Returns the token that a majority of nodes assigned, if there is one.
    pub fn agreed_token(self, tokens: &[BackendToken]) -> Option<BackendToken> {
        tokens
            .iter()
            .copied()
            .find(|token| self.is_majority(tokens.iter().filter(|other| *other == token).count()))
    }
}

impl Ballot {
    /// Creates an empty ballot.
    pub const fn new(quorum: Quorum) -> Self {
        Self {
            quorum,
            granted: Vec::new(),
            refused: 0,
            silent: 0,
        }
    }

    /// Adds one node's vote. Each node must vote at most once.
    ///
    /// # Panics
    /// Panics if there are more votes than nodes.
    pub fn add_vote(&mut self, vote: Vote) {
        match vote {
            Vote::Granted(token) => self.granted.push(token),
            Vote::Refused => self.refused += 1,
            Vote::Silent => self.silent += 1,
        }
        assert!(
            self.vote_count() <= self.quorum.nodes(),
            "each node must vote at most once per attempt"
        );
    }

    fn vote_count(&self) -> usize {
        self.granted.len() + self.refused + self.silent
    }

    /// Returns the result of the votes so far. It is decided as early as possible, so that callers
    /// wait for a slow node only while its vote matters.
    pub fn result(&self) -> VoteResult {
        let Self {
            quorum,
            granted,
            refused,
            silent,
        } = self;

        if quorum.is_majority(granted.len()) {
            if let Some(token) = quorum.agreed_token(granted) {
                return VoteResult::Granted(token);
            }
            if let Some(largest) = granted.iter().max() {
                return VoteResult::TokensDiffer(*largest);
            }
        }

        let pending = quorum.nodes() - self.vote_count();
        if quorum.is_majority(granted.len() + pending) {
            return VoteResult::Undecided;
        }
        if quorum.is_majority(granted.len() + refused) {
            return VoteResult::Busy;
        }

        // The attempt has failed, but the pending votes may still decide whether the key is busy or
        // too few nodes are reachable.
        if quorum.is_majority(quorum.nodes() - silent) {
            return VoteResult::Undecided;
        }
        VoteResult::Unreachable
    }

    /// Estimates how long it will take until the key is free on a majority of nodes.
    ///
    /// `refusals` contains the retry hints of the nodes that refused. For example, if two more
    /// votes are needed, the estimate is the second-shortest hint. Returns `None` if there are too
    /// few hints.
    pub fn retry_in(&self, mut refusals: Vec<Duration>) -> Option<Duration> {
        refusals.sort_unstable();
        let missing = self.quorum.majority().saturating_sub(self.granted.len());
        refusals.get(missing.checked_sub(1)?).copied()
    }
}

/// Returns whether the vote of a node with this `uptime` counts. It does once every hold that the
/// node may have lost in a restart has expired, allowing for [`UPTIME_GRANULARITY`].
pub fn is_eligible(uptime: Duration, max_ttl: Ttl) -> bool {
    uptime > restart_pause(max_ttl)
}

/// Returns the uptime that a node must exceed before its vote counts.
pub fn restart_pause(max_ttl: Ttl) -> Duration {
    max_ttl.as_duration() + UPTIME_GRANULARITY
}

/// Returns whether votes that were requested at `start` can grant a hold at `now` without a second
/// phase. The margin of 1 % allows for clocks that run at different rates.
pub fn are_votes_fresh(start: Instant, now: Instant) -> bool {
    now.saturating_since(start) < VOTE_WINDOW * 99 / 100
}

/// Returns whether a hold may be copied to a node with this `uptime`. It may once no vote that the
/// node has lost in a restart is [fresh](are_votes_fresh).
pub fn accepts_repairs(uptime: Duration) -> bool {
    uptime > VOTE_WINDOW + UPTIME_GRANULARITY
}

/// Returns whether a grant that was requested at `start` with this `ttl` is still valid at `now`.
pub fn is_still_valid(start: Instant, now: Instant, ttl: Ttl) -> bool {
    !Deadline::after(start, ttl).has_passed(now)
}

#[cfg(test)]
mod tests;
