//! Sends a call to all nodes at once, and collects their responses.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::{Mutex, MutexGuard};
use pawl_kit::clock::Clock;
use pawl_lock::{
    BackendError, Ttl,
    backend::{CallOutcome, ErrorCategory, status_reasons},
    quorum::{self, Quorum},
};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

use super::{RedlockConfig, longest_ttl::LongestTtl, node::QuorumNode, repairs::Repairs};
use crate::redis::{
    calls::ScriptClient,
    connection::{BACKGROUND_TIMEOUT, RedisConnection},
};

/// The number of running tasks at which [`NodeSet::spawn_background`] drops further ones. The
/// commands that those have already queued are still sent.
const MAX_BACKGROUND_TASKS: usize = 256;

/// All nodes of a backend, and the state that their calls share.
pub(super) struct NodeSet {
    pub(super) config: RedlockConfig,
    pub(super) quorum: Quorum,
    pub(super) scripts: ScriptClient,
    pub(super) clock: Clock,
    pub(super) longest_ttl: LongestTtl,
    pub(super) repairs: Repairs,
    members: Vec<QuorumNode>,
    /// The tasks that finish calls which have already returned to their callers.
    background_tasks: Mutex<JoinSet<()>>,
    is_disconnected: AtomicBool,
}

/// The nodes' responses to a call, in the order of arrival, each with the node's index. `F` is the
/// future of one node's response.
pub(super) struct NodeResponses<F> {
    pending: FuturesUnordered<F>,
    give_up_at: Instant,
}

impl NodeSet {
    pub(super) fn new(
        config: RedlockConfig,
        quorum: Quorum,
        scripts: ScriptClient,
        clock: Clock,
        members: Vec<QuorumNode>,
    ) -> Self {
        Self {
            longest_ttl: LongestTtl::new(config.max_ttl),
            repairs: Repairs::new(quorum),
            config,
            quorum,
            scripts,
            clock,
            members,
            background_tasks: Mutex::default(),
            is_disconnected: AtomicBool::new(false),
        }
    }

    /// Reports a ttl in use to every connection manager, whose response timeout is a fraction of
    /// the shortest ttl.
    pub(super) fn record_ttl(&self, ttl: Ttl) {
        for node in &self.members {
            node.manager().record_ttl(ttl.as_duration());
        }
    }

    /// Like [`Self::record_ttl`], for a hold that is about to be renewed.
    pub(super) fn record_renewal(&self, ttl: Ttl) {
        for node in &self.members {
            node.manager().record_renewal(ttl.as_duration());
        }
    }

    /// Closes all connections, and returns whether it did. They stay open if a node does not report
    /// its uptime, because the age of its connection is then the only evidence that it has run for
    /// long enough to vote.
    pub(super) fn disconnect(&self) -> bool {
        let mut connections = self
            .members
            .iter()
            .filter_map(|node| node.manager().current());
        if connections.any(|connection| connection.server_info().uptime.is_zero()) {
            return false;
        }

        self.members
            .iter()
            .for_each(|node| node.manager().disconnect());
        self.is_disconnected.store(true, Ordering::Relaxed);
        true
    }

    /// After [`Self::disconnect`], waits until a majority of the nodes is connected again. Dialing
    /// may take longer than the node timeout of a call allows.
    pub(super) async fn ensure_connected(&self) {
        if self.is_disconnected.load(Ordering::Relaxed) {
            let dials: FuturesUnordered<_> =
                self.members.iter().map(QuorumNode::connection).collect();
            let connected = dials.filter(|dialed| std::future::ready(dialed.is_ok()));
            connected.take(self.quorum.majority()).count().await;
            self.is_disconnected.store(false, Ordering::Relaxed);
        }
    }

    /// Returns the token that this sidecar proposes for a hold: its wall clock in milliseconds.
    pub(super) fn propose_token(&self) -> u64 {
        u64::try_from(self.clock.wall().unix_millis()).unwrap_or(0)
    }

    pub(super) fn node(&self, index: usize) -> &QuorumNode {
        &self.members[index]
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &QuorumNode> {
        self.members.iter()
    }

    /// Returns the error for the vote of a node that may not vote. For a node that has restarted,
    /// it says when that ends.
    pub(super) fn ineligibility(
        &self,
        index: usize,
        connection: &RedisConnection,
    ) -> Option<BackendError> {
        let longest_ttl = self.longest_ttl.get();
        let node = self.node(index);
        let finding = node.ineligibility_finding(connection, longest_ttl)?;

        let error = if finding.reason == status_reasons::NODE_RESTARTED {
            let remaining = quorum::restart_pause(longest_ttl).saturating_sub(connection.uptime());
            BackendError::recovering(self.clock.now().saturating_add(remaining), finding.message)
        } else {
            BackendError::not_applied(ErrorCategory::Unsafe, finding.message)
        };
        Some(error.with_reason(finding.reason))
    }

    /// If too few nodes were usable, but enough will be once the restarted ones may vote, returns
    /// the error of the node that completes the majority.
    pub(super) fn recovery_error<'a>(
        &self,
        usable: usize,
        errors: &'a [BackendError],
    ) -> Option<&'a BackendError> {
        let is_restart = |error: &&BackendError| error.recovers_at().is_some();
        let mut restarts: Vec<_> = errors.iter().filter(is_restart).collect();
        restarts.sort_by_key(|error| error.recovers_at());

        let missing = self.quorum.majority().saturating_sub(usable);
        restarts.get(missing.checked_sub(1)?).copied()
    }

    /// Sends a call to all nodes at once. Their responses are awaited for at most `timeout`.
    pub(super) fn broadcast<F, T>(
        self: &Arc<Self>,
        timeout: Duration,
        call: impl Fn(Arc<Self>, usize) -> F,
    ) -> NodeResponses<F>
    where
        F: Future<Output = (usize, T)>,
    {
        self.send_to(0..self.members.len(), timeout, call)
    }

    /// Like [`Self::broadcast`], but only for the nodes with the given indices.
    pub(super) fn send_to<F, T>(
        self: &Arc<Self>,
        nodes: impl IntoIterator<Item = usize>,
        timeout: Duration,
        call: impl Fn(Arc<Self>, usize) -> F,
    ) -> NodeResponses<F>
    where
        F: Future<Output = (usize, T)>,
    {
        let pending = nodes
            .into_iter()
            .map(|node| call(Arc::clone(self), node))
            .collect();
        NodeResponses {
            pending,
            give_up_at: Instant::now() + timeout,
        }
    }

    /// Runs a task in the background, so that its caller can return. If too many are running, the
    /// task is dropped. The commands that it has already sent still arrive.
    pub(super) fn spawn_background(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.running_tasks();
        if tasks.len() < MAX_BACKGROUND_TASKS {
            tasks.spawn(task);
        }
    }

    /// Like [`Self::spawn_background`], but never drops the task. The caller must bound the number
    /// of such tasks (invariant: Bounded resources).
    pub(super) fn spawn_without_limit(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.running_tasks().spawn(task);
    }

    /// Returns the background tasks, after reaping those that have finished.
    fn running_tasks(&self) -> MutexGuard<'_, JoinSet<()>> {
        let mut tasks = self.background_tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks
    }

    /// Reads and ignores the remaining responses in the background.
    pub(super) fn read_in_background<F, T>(&self, mut remaining: NodeResponses<F>)
    where
        F: Future<Output = (usize, T)> + Send + 'static,
        T: Send,
    {
        if !remaining.pending.is_empty() {
            remaining.give_up_at = Instant::now() + BACKGROUND_TIMEOUT;
            self.spawn_background(async move { while remaining.next().await.is_some() {} });
        }
    }

    /// Creates the error for a call that too few nodes responded to, based on the most useful of
    /// their errors.
    pub(super) fn quorum_error(&self, responded: usize, errors: &[BackendError]) -> BackendError {
        // Unless waiting is enough, prefer an error that an administrator must fix to a temporary
        // one.
        let recovery = self.recovery_error(responded, errors);
        let cause = errors.iter().max_by_key(|error| match error.category() {
            ErrorCategory::Config | ErrorCategory::Tls | ErrorCategory::Unsafe => 3,
            ErrorCategory::Full => 2,
            ErrorCategory::Timeout => 0,
            _ => 1,
        });
        let cause = recovery.or(cause);
        let category = cause.map_or(ErrorCategory::Timeout, BackendError::category);
        let reason = match category {
            ErrorCategory::Config => status_reasons::AUTH_FAILED,
            ErrorCategory::Tls => status_reasons::TLS_FAILED,
            ErrorCategory::Full => status_reasons::BACKEND_FULL,
            _ => status_reasons::QUORUM_LOST,
        };
        // The node's own reason is more specific, such as a missing database or an old version.
        let reason = cause.and_then(BackendError::reason).unwrap_or(reason);

        let may_have_applied = errors
            .iter()
            .any(|error| error.outcome() == CallOutcome::Unknown);
        let outcome = if may_have_applied {
            CallOutcome::Unknown
        } else {
            CallOutcome::NotApplied
        };

        let detail = match cause {
            Some(cause) if category != ErrorCategory::Timeout => cause.to_string(),
            _ => {
                let names: Vec<_> = self.iter().map(QuorumNode::name).collect();
                format!("too few of {} responded in time", names.join(", "))
            }
        };
        let message = format!(
            "no Redlock quorum: {responded} of {} servers are available, and {} are required: \
             {detail}",
            self.quorum.nodes(),
            self.quorum.majority(),
        );
        let error = match recovery.and_then(BackendError::recovers_at) {
            Some(until) => BackendError::recovering(until, message),
            None => BackendError::not_applied(category, message),
        };
        error.with_outcome(outcome).with_reason(reason)
    }
}

impl<F, T> NodeResponses<F>
where
    F: Future<Output = (usize, T)>,
{
    /// Returns the next response, or `None` after the last one or after the timeout.
    pub(super) async fn next(&mut self) -> Option<(usize, T)> {
        timeout_at(self.give_up_at, self.pending.next())
            .await
            .ok()
            .flatten()
    }

    /// Returns the number of nodes that have not responded yet.
    pub(super) fn pending_count(&self) -> usize {
        self.pending.len()
    }

    /// Restarts the timeout, counting from now.
    pub(super) fn reset_timeout(&mut self, timeout: Duration) {
        self.give_up_at = Instant::now() + timeout;
    }
}
