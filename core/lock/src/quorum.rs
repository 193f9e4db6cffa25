//! Majority decisions of independent nodes: the rules of Redlock, with fencing tokens that increase.
//!
//! Like all of this crate, this module is pure: votes go in, a verdict comes out. The models in
//! `tests/model_redlock.rs` use the same functions.
//!
//! # Why it is correct
//! * **Exclusion.** A hold is granted when a majority granted it. Any two majorities share a node, and a node grants
//!   one exclusive hold at a time. A node that lost its memory would break this, so a restarted node does not count
//!   until the longest hold that it may have lost has expired ([`is_eligible`]).
//! * **Tokens.** A node assigns each number to at most one hold, and its numbers increase. A hold's token is a number
//!   that a *majority* assigned to it. Two holds cannot both have the same number from a majority. A later hold shares
//!   a node with the majority of every earlier one, and that node's numbers are larger by then. If the first answers do
//!   not agree, the nodes are asked to assign the largest number ([`VoteResult::Raise`]) until a majority does.
//! * **Validity.** A grant is valid for what is left of the ttl when it is answered ([`is_still_valid`]).
//!
//! Source: <https://redis.io/docs/latest/develop/use/patterns/distributed-locks/>. The tokens, and the rule that a
//! restarted node does not count at first, are additions of this crate.

use std::time::Duration;

use crate::{
    time::{Deadline, Instant, Ttl},
    token::BackendToken,
};

/// The granularity of a node's uptime. It is in whole seconds of the node's clock, so it may be almost one second too
/// large.
pub const UPTIME_GRANULARITY: Duration = Duration::from_secs(1);

/// How far a caller's clock may differ from a node's before the node limits the number that it proposes.
pub const CLOCK_TOLERANCE: Duration = Duration::from_mins(1);

/// The number of nodes: odd, from 3 to 15.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Quorum(u8);

/// A number of nodes that is even or out of range.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the number of nodes must be odd and from 3 to 15, not {0}")]
pub struct InvalidQuorum(usize);

/// The answer of one node to an attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Vote {
    /// It granted the hold, and assigned this number to it.
    Granted(BackendToken),
    /// Another hold conflicts.
    Refused,
    /// It did not answer, or its answer does not count because it has not been up for long enough.
    Silent,
}

/// The result of the votes so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VoteResult {
    /// Not decided yet.
    Undecided,
    /// A majority granted the hold and assigned this token to it.
    Granted(BackendToken),
    /// A majority granted the hold, but does not agree on its token: the nodes must be asked to assign this one, the
    /// largest.
    Raise(BackendToken),
    /// A majority is no longer possible, and enough nodes answered to be sure: the key is held, or the vote was split.
    Busy,
    /// Too few nodes answer to form any majority.
    Unreachable,
}

/// The votes on one attempt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ballot {
    quorum: Quorum,
    granted: Vec<BackendToken>,
    refused: usize,
    silent: usize,
}

impl Quorum {
    /// The smallest number of nodes.
    pub const MIN_NODES: usize = 3;
    /// The largest number of nodes.
    pub const MAX_NODES: usize = 15;

    /// A quorum of `nodes` nodes.
    ///
    /// # Errors
    /// [`InvalidQuorum`] unless it is odd and from [`Quorum::MIN_NODES`] to [`Quorum::MAX_NODES`].
    pub fn try_new(nodes: usize) -> Result<Self, InvalidQuorum> {
        match u8::try_from(nodes) {
            Ok(count) if nodes % 2 == 1 && (Self::MIN_NODES..=Self::MAX_NODES).contains(&nodes) => {
                Ok(Self(count))
            }
            _ => Err(InvalidQuorum(nodes)),
        }
    }

    /// The number of nodes.
    pub const fn nodes(self) -> usize {
        self.0 as usize
    }

    /// The number of nodes that form a majority.
    pub const fn majority(self) -> usize {
        self.nodes() / 2 + 1
    }

    /// Whether `count` nodes form a majority.
    pub const fn is_majority(self, count: usize) -> bool {
        count >= self.majority()
    }

    /// The token that a majority assigned, if there is one.
    pub fn agreed(self, tokens: &[BackendToken]) -> Option<BackendToken> {
        tokens
            .iter()
            .copied()
            .find(|token| self.is_majority(tokens.iter().filter(|other| *other == token).count()))
    }
}

impl Ballot {
    /// A ballot without votes.
    pub const fn new(quorum: Quorum) -> Self {
        Self {
            quorum,
            granted: Vec::new(),
            refused: 0,
            silent: 0,
        }
    }

    /// Counts the vote of a node. Each node votes once.
    ///
    /// # Panics
    /// If there are more votes than nodes.
    pub fn count(&mut self, vote: Vote) {
        match vote {
            Vote::Granted(token) => self.granted.push(token),
            Vote::Refused => self.refused += 1,
            Vote::Silent => self.silent += 1,
        }
        assert!(
            self.voted() <= self.quorum.nodes(),
            "a node votes once on an attempt"
        );
    }

    fn voted(&self) -> usize {
        self.granted.len() + self.refused + self.silent
    }

    /// The result of the votes so far. It is final as early as possible, so that callers wait for a slow node only
    /// while its vote matters.
    pub fn result(&self) -> VoteResult {
        let Self {
            quorum,
            granted,
            refused,
            silent,
        } = self;
        if quorum.is_majority(granted.len()) {
            if let Some(token) = quorum.agreed(granted) {
                return VoteResult::Granted(token);
            }
            if let Some(largest) = granted.iter().max() {
                return VoteResult::Raise(*largest);
            }
        }
        let open = quorum.nodes() - self.voted();
        if quorum.is_majority(granted.len() + open) {
            return VoteResult::Undecided;
        }
        if quorum.is_majority(granted.len() + refused) {
            return VoteResult::Busy;
        }
        // The nodes that have not answered decide whether the key is busy or too few nodes are reachable.
        if quorum.is_majority(quorum.nodes() - silent) {
            return VoteResult::Undecided;
        }
        VoteResult::Unreachable
    }

    /// Estimates when a majority will be free. `refusals` has the retry hints of the nodes that refused: if two votes
    /// are missing, the answer is the second-shortest hint. `None` if too few nodes gave one.
    pub fn retry_in(&self, mut refusals: Vec<Duration>) -> Option<Duration> {
        refusals.sort_unstable();
        let missing = self.quorum.majority().saturating_sub(self.granted.len());
        refusals.get(missing.checked_sub(1)?).copied()
    }
}

/// Whether the vote of a node with this `uptime` counts: every hold that it may have lost in a restart must have
/// expired.
///
/// `uptime` is in whole seconds of the node's clock, so [`UPTIME_GRANULARITY`] is subtracted.
pub fn is_eligible(uptime: Duration, max_ttl: Ttl) -> bool {
    uptime.saturating_sub(UPTIME_GRANULARITY) > max_ttl.as_duration()
}

/// Whether a grant that was requested at `start` with `ttl` is still valid.
pub fn is_still_valid(start: Instant, now: Instant, ttl: Ttl) -> bool {
    !Deadline::after(start, ttl).has_passed(now)
}

/// Limits a caller's proposal to [`CLOCK_TOLERANCE`] around the node's own clock, `clock_millis`. A caller whose clock
/// is wrong by years can therefore neither exhaust a key's numbers nor, once the node has deleted the key's record,
/// make them fall.
pub fn clamp_proposal(proposed: u64, clock_millis: u64) -> u64 {
    let tolerance = u64::try_from(CLOCK_TOLERANCE.as_millis()).unwrap_or(u64::MAX);
    proposed.clamp(
        clock_millis.saturating_sub(tolerance),
        clock_millis.saturating_add(tolerance),
    )
}

/// The number that a node assigns to a new hold: above its last one, and never below the caller's proposal after
/// [`clamp_proposal`]. The proposal is the caller's wall clock in milliseconds, so that numbers increase even if the node lost
/// its memory, and are mostly the same at all nodes.
pub fn assign(last: u64, proposed: u64) -> u64 {
    proposed.max(last.saturating_add(1))
}

/// The number that a node assigns to a hold with the number `own` when it is asked for `wanted`: `wanted` itself if
/// that equals `own` or is above all numbers that it ever assigned, else the next one.
pub fn raise(last: u64, own: u64, wanted: u64) -> u64 {
    if wanted == own {
        own
    } else {
        assign(last, wanted)
    }
}

#[cfg(test)]
mod tests;
