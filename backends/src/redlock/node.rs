//! One Redlock node: its connection, and whether it may vote.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use pawl_lock::{
    BackendError, HoldId, Ttl,
    backend::{CallOutcome, ErrorCategory, Finding, status_reasons},
    quorum,
};
use tokio::time::Instant;

use crate::redis::{
    TOMBSTONE_MARGIN,
    connection::{RedisConnection, RedisConnectionManager},
    health,
};

/// The maximum number of attempts with pending undos on one node. While there are more, the node
/// may not vote on any attempt.
const MAX_PENDING_UNDOS: usize = 10_000;

/// One of the independent Redis servers.
pub(super) struct QuorumNode {
    manager: RedisConnectionManager,
    late_calls: Mutex<LateCalls>,
}

/// Tracks the commands that may still reach a node after their call has returned.
#[derive(Default)]
struct LateCalls {
    /// The attempts that this node may not vote on, because a command that undoes their grant is in
    /// flight and might undo a later grant of the same attempt.
    pending_undos: HashMap<HoldId, PendingUndo>,
    /// The time until which a timed-out call may still take effect.
    late_until: Option<Instant>,
}

/// The calls of one attempt that are still being undone.
#[derive(Default)]
struct PendingUndo {
    /// The number of calls whose undo is being prepared or awaited.
    calls: u32,
    /// The time until which an undo that got no response may still reach the node.
    unconfirmed_until: Option<Instant>,
}

impl PendingUndo {
    fn may_arrive(&self) -> bool {
        self.calls > 0 || self.unconfirmed_until > Some(Instant::now())
    }
}

impl QuorumNode {
    pub(super) fn new(manager: RedisConnectionManager) -> Self {
        Self {
            manager,
            late_calls: Mutex::default(),
        }
    }

    /// Returns the server's name for logs and error messages.
    pub(super) fn name(&self) -> String {
        self.manager.endpoint().name()
    }

    pub(super) const fn manager(&self) -> &RedisConnectionManager {
        &self.manager
    }

    pub(super) async fn connection(&self) -> Result<Arc<RedisConnection>, BackendError> {
        self.manager.connection().await
    }

    /// Returns the reason why this node may not vote, if there is one. `longest_ttl` is the longest
    /// ttl that any lease may have.
    pub(super) fn ineligibility_finding(
        &self,
        connection: &RedisConnection,
        longest_ttl: Ttl,
    ) -> Option<Finding> {
        // This comes first, because it does not end by itself, and because a node that hides `INFO`
        // also looks as if it had just started.
        if let Some(risk) = health::eviction_risk(&connection.server_info()) {
            let message = format!("the Redis server {} {risk}", self.name());
            return Some(Finding::fatal(status_reasons::EVICTION_UNSAFE, message));
        }

        if !quorum::is_eligible(connection.uptime(), longest_ttl) {
            return Some(Finding::warning(
                status_reasons::NODE_RESTARTED,
                format!(
                    "the Redis server {} has been up for less than lease.maxTtl and does not \
                     count toward the quorum yet, because it may have lost locks when it \
                     restarted",
                    self.name()
                ),
            ));
        }

        None
    }

    /// Returns the error for a vote on the attempt, if an undo of the attempt is pending.
    pub(super) fn pending_undo_error(&self, hold: HoldId) -> Option<BackendError> {
        self.has_pending_undo(hold).then(|| {
            BackendError::new(
                ErrorCategory::Unavailable,
                CallOutcome::NotApplied,
                format!(
                    "an earlier request to the Redis server {} is still in flight",
                    self.name()
                ),
            )
        })
    }

    /// Bars this node from voting on the attempt until each call of this method has been matched by
    /// a [`Self::finish_undo`], or until [`Self::clear_pending_undos`] is called.
    pub(super) fn begin_undo(&self, hold: HoldId) {
        let mut state = self.late_calls();
        if state.pending_undos.len() >= MAX_PENDING_UNDOS {
            state.pending_undos.retain(|_, undo| undo.may_arrive());
        }

        state.pending_undos.entry(hold).or_default().calls += 1;
    }

    /// Keeps the node barred for [`TOMBSTONE_MARGIN`], because an undo got no response.
    pub(super) fn record_unconfirmed_undo(&self, hold: HoldId) {
        if let Some(undo) = self.late_calls().pending_undos.get_mut(&hold) {
            undo.unconfirmed_until = Some(Instant::now() + TOMBSTONE_MARGIN);
        }
    }

    /// Records that the undo of one call is no longer awaited. Others may still be pending.
    pub(super) fn finish_undo(&self, hold: HoldId) {
        let mut state = self.late_calls();
        if let Some(undo) = state.pending_undos.get_mut(&hold) {
            undo.calls = undo.calls.saturating_sub(1);
            if !undo.may_arrive() {
                state.pending_undos.remove(&hold);
            }
        }
    }

    /// Forgets all pending undos of an attempt that has been released or abandoned. Where needed, a
    /// tombstone keeps its earlier calls from taking effect.
    pub(super) fn clear_pending_undos(&self, hold: HoldId) {
        self.late_calls().pending_undos.remove(&hold);
    }

    pub(super) fn has_pending_undo(&self, hold: HoldId) -> bool {
        let state = self.late_calls();
        if state.pending_undos.is_empty() {
            return false;
        }

        state.pending_undos.len() > MAX_PENDING_UNDOS
            || state
                .pending_undos
                .get(&hold)
                .is_some_and(PendingUndo::may_arrive)
    }

    /// Records that a call timed out. It may still take effect for `ttl` plus [`TOMBSTONE_MARGIN`].
    pub(super) fn record_timed_out_call(&self, ttl: Duration) {
        let until = Some(Instant::now() + ttl + TOMBSTONE_MARGIN);
        let mut state = self.late_calls();
        // An earlier call with a longer ttl may have timed out too.
        state.late_until = state.late_until.max(until);
    }

    /// Returns whether a timed-out call may still take effect.
    pub(super) fn may_receive_late_call(&self) -> bool {
        self.late_calls()
            .late_until
            .is_some_and(|until| until > Instant::now())
    }

    fn late_calls(&self) -> MutexGuard<'_, LateCalls> {
        self.late_calls.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redlock::RedlockConfig;

    fn new_node() -> QuorumNode {
        let config = RedlockConfig::new(["redis://a"]);
        let endpoint = config.node_config("redis://a").endpoint().unwrap();
        QuorumNode::new(RedisConnectionManager::new(endpoint, None))
    }

    #[tokio::test]
    async fn shorter_ttl_does_not_shorten_the_late_call_window() {
        let node = new_node();

        node.record_timed_out_call(Duration::from_hours(1));
        let until = node.late_calls().late_until;

        node.record_timed_out_call(Duration::ZERO);
        assert_eq!(node.late_calls().late_until, until);
    }

    #[tokio::test]
    async fn undo_is_pending_until_finished_or_cleared() {
        let node = new_node();
        let one = HoldId::from_bits(1);
        let other = HoldId::from_bits(2);

        node.begin_undo(one);
        assert!(node.has_pending_undo(one) && !node.has_pending_undo(other));
        node.clear_pending_undos(one);
        assert!(!node.has_pending_undo(one));

        // The attempt's second call fails immediately, while the first call's grant has yet to be
        // undone.
        node.begin_undo(one);
        node.begin_undo(one);
        node.finish_undo(one);
        assert!(node.has_pending_undo(one));
        node.finish_undo(one);
        assert!(!node.has_pending_undo(one));

        assert!(!node.may_receive_late_call());
        node.record_timed_out_call(Duration::ZERO);
        assert!(node.may_receive_late_call());
    }

    #[tokio::test(start_paused = true)]
    async fn later_polls_do_not_prolong_the_wait_for_an_unconfirmed_undo() {
        let node = new_node();
        let hold = HoldId::from_bits(1);
        node.begin_undo(hold);
        node.record_unconfirmed_undo(hold);
        node.finish_undo(hold);

        for _ in 0..2 {
            assert!(node.has_pending_undo(hold));
            tokio::time::advance(TOMBSTONE_MARGIN / 2).await;
            node.begin_undo(hold);
            node.finish_undo(hold);
        }
        assert!(!node.has_pending_undo(hold));
    }

    #[tokio::test]
    async fn too_many_pending_undos_bar_all_attempts() {
        let node = new_node();

        for bits in 0..=MAX_PENDING_UNDOS as u128 {
            node.begin_undo(HoldId::from_bits(bits));
        }
        assert!(node.has_pending_undo(HoldId::from_bits(u128::MAX)));
    }
}
