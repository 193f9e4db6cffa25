//! One node: its connection, and whether its votes count.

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

/// The most attempts that are in doubt at one node. Beyond that, no attempt counts there.
const MAX_DOUBTS: usize = 10_000;

/// One node.
pub(super) struct Node {
    link: Link,
    state: Mutex<LateCalls>,
}

#[derive(Default)]
struct LateCalls {
    /// Attempts that do not count at this node: a command that undoes their grant is under way, and might undo a later grant of
    /// the same attempt.
    doubts: HashMap<HoldId, Doubt>,
    /// Until when a cancelled call may still take effect.
    late_until: Option<Instant>,
}

/// The calls of one attempt that are being undone.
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

    /// The server as messages name it.
    pub(super) fn name(&self) -> String {
        self.link.endpoint().name()
    }

    pub(super) const fn link(&self) -> &Link {
        &self.link
    }

    pub(super) async fn connection(&self) -> Result<Arc<Connection>, BackendError> {
        self.link.connection().await
    }

    /// The reason why the node's grants do not count, if there is one. `longest` is the longest ttl in use.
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

    /// The error of a call to an unfit node. While the attempt is in doubt, the call fails too.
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

    /// Excludes the attempt from this node until [`Self::settled`] was called as often, or [`Self::trust`] once.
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

    /// Notes that one call of the attempt was undone, or had no effect. Others may still be under way.
    pub(super) fn settled(&self, hold: HoldId) {
        let mut state = self.state();
        if let Some(doubt) = state.doubts.get_mut(&hold) {
            doubt.calls = doubt.calls.saturating_sub(1);
            if doubt.calls == 0 {
                state.doubts.remove(&hold);
            }
        }
    }

    /// Ends the doubt: a tombstone keeps earlier calls of the attempt from taking effect.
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

    /// A call was given up unanswered: for this long and the life of a tombstone it may still take effect.
    pub(super) fn may_follow(&self, ttl: Duration) {
        let until = Some(Instant::now() + ttl + TOMBSTONE);
        let mut state = self.state();
        // A call with a longer ttl may have been given up before.
        state.late_until = state.late_until.max(until);
    }

    /// Whether a call that was given up may still take effect.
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
        let (one, other) = (HoldId::from_bits(1), HoldId::from_bits(2));
        node.doubt(one);
        assert!(node.is_doubted(one) && !node.is_doubted(other));
        node.trust(one);
        assert!(!node.is_doubted(one));
        // The second call of an attempt fails at once while the grant of the first is still to be taken back.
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
