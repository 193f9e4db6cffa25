//! One Redlock node: its connection, and whether it may vote.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use pawl_lock::{
    BackendError, HoldId, Ttl,
    backend::{CallOutcome, ErrorCategory, Finding},
    quorum,
};
use tokio::time::Instant;

use crate::redis::{
    TOMBSTONE,
    connection::{Connection, Link},
    probe,
};

/// The maximum number of attempts with pending undos on one node. Beyond it, the node may not vote
/// on any attempt.
const MAX_DOUBTS: usize = 10_000;

/// One of the independent Redis servers.
pub(super) struct Node {
    link: Link,
    state: Mutex<LateCalls>,
}

/// Tracks the commands that may still reach a node after their call has returned.
#[derive(Default)]
struct LateCalls {
    /// The attempts that this node may not vote on, because a command that undoes their grant is in
    /// flight and might undo a later grant of the same attempt.
    doubts: HashMap<HoldId, Doubt>,
    /// The time until which a timed-out call may still take effect.
    late_until: Option<Instant>,
}

/// The calls of one attempt that are still being undone.
struct Doubt {
    until: Instant,
    calls: u32,
}

impl Node {
    pub(super) fn new(link: Link) -> Self {
        Self {
            link,
            state: Mutex::default(),
        }
    }

    /// Returns the server's name for logs and error messages.
    pub(super) fn name(&self) -> String {
        self.link.endpoint().name()
    }

    pub(super) const fn link(&self) -> &Link {
        &self.link
    }

    pub(super) async fn connection(&self) -> Result<Arc<Connection>, BackendError> {
        self.link.connection().await
    }

    /// Returns the reason why this node may not vote, if there is one. `longest_ttl` is the longest
    /// ttl that any lease may have.
    pub(super) fn unfit(
        &self,
        connection: &Connection,
        longest: Ttl,
        allow_eviction: bool,
    ) -> Option<Finding> {
        if !quorum::is_eligible(connection.uptime(), longest) {
            return Some(Finding {
                reason: "NodeRestarted",
                is_fatal: false,
                message: format!(
                    "the Redis server {} has been running for less than lease.maxTtl and does not count yet, because it may \
                     have forgotten holds",
                    self.name()
                ),
            });
        }

        probe::eviction(&connection.server(), allow_eviction).filter(|finding| finding.is_fatal)
    }

    /// Returns an error if this node may not vote on the attempt, either because the node is
    /// ineligible or because an undo of the attempt is pending.
    pub(super) fn refuse(
        &self,
        connection: &Connection,
        longest: Ttl,
        allow_eviction: bool,
        hold: HoldId,
    ) -> Option<BackendError> {
        if let Some(finding) = self.unfit(connection, longest, allow_eviction) {
            let category = match finding.reason {
                "NodeRestarted" => ErrorCategory::Unavailable,
                _ => ErrorCategory::Unsafe,
            };
            let error = BackendError::new(category, CallOutcome::NotApplied, finding.message);
            return Some(error.with_reason(finding.reason));
        }

        self.is_doubted(hold).then(|| {
            BackendError::new(
                ErrorCategory::Unavailable,
                CallOutcome::NotApplied,
                format!(
                    "an earlier call is still under way to the Redis server {}",
                    self.name()
                ),
            )
        })
    }

    /// Bars this node from voting on the attempt until each call of this method has been matched by
    /// a [`Self::finish_undo`], or until [`Self::clear_pending_undos`] is called.
    pub(super) fn doubt(&self, hold: HoldId) {
        let now = Instant::now();
        let mut state = self.state();
        if state.doubts.len() >= MAX_DOUBTS {
            state.doubts.retain(|_, doubt| doubt.until > now);
        }

        let doubt = state.doubts.entry(hold).or_insert(Doubt {
            until: now,
            calls: 0,
        });
        doubt.until = now + TOMBSTONE;
        doubt.calls += 1;
    }

    /// Records that one call of the attempt was undone or had no effect. Others may still be
    /// pending.
    pub(super) fn settled(&self, hold: HoldId) {
        let mut state = self.state();
        if let Some(doubt) = state.doubts.get_mut(&hold) {
            doubt.calls = doubt.calls.saturating_sub(1);
            if doubt.calls == 0 {
                state.doubts.remove(&hold);
            }
        }
    }

    /// Forgets all pending undos of an attempt that has been released or abandoned. Where needed, a
    /// tombstone keeps its earlier calls from taking effect.
    pub(super) fn trust(&self, hold: HoldId) {
        self.state().doubts.remove(&hold);
    }

    pub(super) fn is_doubted(&self, hold: HoldId) -> bool {
        let state = self.state();
        if state.doubts.is_empty() {
            return false;
        }

        state.doubts.len() > MAX_DOUBTS
            || state
                .doubts
                .get(&hold)
                .is_some_and(|doubt| doubt.until > Instant::now())
    }

    /// Records that a call timed out. It may still take effect for `ttl` plus [`TOMBSTONE_MARGIN`].
    pub(super) fn may_follow(&self, ttl: Duration) {
        let until = Some(Instant::now() + ttl + TOMBSTONE);
        let mut state = self.state();
        // An earlier call with a longer ttl may have timed out too.
        state.late_until = state.late_until.max(until);
    }

    /// Returns whether a timed-out call may still take effect.
    pub(super) fn may_be_late(&self) -> bool {
        self.state()
            .late_until
            .is_some_and(|until| until > Instant::now())
    }

    fn state(&self) -> MutexGuard<'_, LateCalls> {
        self.state.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redlock::RedlockConfig;

    #[tokio::test]
    async fn a_short_call_does_not_make_a_longer_one_forgotten() {
        let config = RedlockConfig::new(["redis://a"]);
        let node = Node::new(Link::new(
            config.node("redis://a").endpoint().unwrap(),
            None,
        ));

        node.may_follow(Duration::from_hours(1));
        let until = node.state().late_until;

        node.may_follow(Duration::ZERO);
        assert_eq!(node.state().late_until, until);
    }

    #[tokio::test]
    async fn a_doubt_lasts_until_it_is_settled() {
        let config = RedlockConfig::new(["redis://a"]);
        let endpoint = config.node("redis://a").endpoint().unwrap();
        let node = Node::new(Link::new(endpoint, None));
        let one = HoldId::from_bits(1);
        let other = HoldId::from_bits(2);

        node.doubt(one);
        assert!(node.is_doubted(one) && !node.is_doubted(other));
        node.trust(one);
        assert!(!node.is_doubted(one));

        // The attempt's second call fails immediately, while the first call's grant has yet to be
        // undone.
        node.doubt(one);
        node.doubt(one);
        node.settled(one);
        assert!(node.is_doubted(one));
        node.settled(one);
        assert!(!node.is_doubted(one));

        assert!(!node.may_be_late());
        node.may_follow(Duration::ZERO);
        assert!(node.may_be_late());
    }

    #[tokio::test]
    async fn too_many_doubts_are_doubts_about_all() {
        let config = RedlockConfig::new(["redis://a"]);
        let endpoint = config.node("redis://a").endpoint().unwrap();
        let node = Node::new(Link::new(endpoint, None));

        for bits in 0..=MAX_DOUBTS as u128 {
            node.doubt(HoldId::from_bits(bits));
        }
        assert!(node.is_doubted(HoldId::from_bits(u128::MAX)));
    }
}
