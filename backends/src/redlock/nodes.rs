//! Asks all nodes at once.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use pawl_crds::conditions::reasons;
use pawl_kit::clock::Clock;
use pawl_lock::{
    BackendError, Ttl,
    backend::{CallOutcome, ErrorCategory},
    quorum::Quorum,
};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

use super::{RedlockConfig, longest::LongestTtl, node::Node};
use crate::redis::{calls::Calls, connection::STALLED_AFTER};

/// The most calls that are finished in the background at once. Beyond that the rest of a call is dropped. Its commands are sent
/// all the same.
const MAX_LEFT: usize = 256;

/// All nodes, and the state that their calls share.
pub(super) struct Nodes {
    pub(super) config: RedlockConfig,
    pub(super) quorum: Quorum,
    pub(super) calls: Calls,
    pub(super) clock: Clock,
    pub(super) longest: LongestTtl,
    all: Vec<Node>,
    /// Background tasks that finish calls whose callers have their answer.
    left: Mutex<JoinSet<()>>,
    is_disconnected: AtomicBool,
}

/// The answers of the nodes to a call, as they arrive, each with the node's index.
pub(super) struct Answers<F> {
    pending: FuturesUnordered<F>,
    until: Instant,
}

impl Nodes {
    pub(super) fn new(
        config: RedlockConfig,
        quorum: Quorum,
        calls: Calls,
        clock: Clock,
        all: Vec<Node>,
    ) -> Self {
        Self {
            longest: LongestTtl::new(config.max_ttl),
            config,
            quorum,
            calls,
            clock,
            all,
            left: Mutex::default(),
            is_disconnected: AtomicBool::new(false),
        }
    }

    /// Notes a ttl in use. The connection to a silent node is replaced after a fraction of the shortest one.
    pub(super) fn note(&self, ttl: Ttl) {
        for node in &self.all {
            node.link().note(ttl.as_duration());
        }
    }

    /// Closes the connections, unless a node hides its uptime: the age of its connection is all that is known of that.
    pub(super) fn disconnect(&self) -> bool {
        let mut open = self.all.iter().filter_map(|node| node.link().current());
        if open.any(|connection| connection.server().uptime.is_zero()) {
            return false;
        }
        self.all.iter().for_each(|node| node.link().disconnect());
        self.is_disconnected.store(true, Ordering::Relaxed);
        true
    }

    /// After [`Self::disconnect`], waits for the connections to a majority. They may take longer than a node has for a call.
    pub(super) async fn reconnected(&self) {
        if self.is_disconnected.load(Ordering::Relaxed) {
            let made: FuturesUnordered<_> = self.all.iter().map(Node::connection).collect();
            let made = made.filter(|made| std::future::ready(made.is_ok()));
            made.take(self.quorum.majority()).count().await;
            self.is_disconnected.store(false, Ordering::Relaxed);
        }
    }

    /// The number that this sidecar proposes for a hold: its wall clock in milliseconds.
    pub(super) fn proposed(&self) -> u64 {
        u64::try_from(self.clock.wall().unix_millis()).unwrap_or(0)
    }

    pub(super) fn node(&self, index: usize) -> &Node {
        &self.all[index]
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Node> {
        self.all.iter()
    }

    /// Asks all nodes at once, and waits for their answers for at most `patience`.
    pub(super) fn ask<F, T>(
        self: &Arc<Self>,
        patience: Duration,
        call: impl Fn(Arc<Self>, usize) -> F,
    ) -> Answers<F>
    where
        F: Future<Output = (usize, T)>,
    {
        self.ask_some(0..self.all.len(), patience, call)
    }

    /// Asks some of the nodes.
    pub(super) fn ask_some<F, T>(
        self: &Arc<Self>,
        nodes: impl IntoIterator<Item = usize>,
        patience: Duration,
        call: impl Fn(Arc<Self>, usize) -> F,
    ) -> Answers<F>
    where
        F: Future<Output = (usize, T)>,
    {
        let pending = nodes
            .into_iter()
            .map(|node| call(Arc::clone(self), node))
            .collect();
        Answers {
            pending,
            until: Instant::now() + patience,
        }
    }

    /// Finishes a task in the background, after its caller was answered. Drops it if too many are running; commands that it has
    /// sent still arrive.
    pub(super) fn leave(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut left = self.left.lock();
        while left.try_join_next().is_some() {}
        if left.len() < MAX_LEFT {
            left.spawn(task);
        }
    }

    /// Reads the remaining answers in the background.
    pub(super) fn leave_rest<F, T>(&self, mut rest: Answers<F>)
    where
        F: Future<Output = (usize, T)> + Send + 'static,
        T: Send,
    {
        if !rest.pending.is_empty() {
            rest.until = Instant::now() + STALLED_AFTER;
            self.leave(async move { while rest.next().await.is_some() {} });
        }
    }

    /// The error for a call that too few nodes answered, with the most useful cause.
    pub(super) fn unreachable(&self, answered: usize, errors: &[BackendError]) -> BackendError {
        // A cause that an administrator has to remove comes before a temporary one.
        let told = errors.iter().max_by_key(|error| match error.category() {
            ErrorCategory::Config | ErrorCategory::Tls | ErrorCategory::Unsafe => 3,
            ErrorCategory::Full => 2,
            ErrorCategory::Timeout => 0,
            _ => 1,
        });
        let category = told.map_or(ErrorCategory::Timeout, BackendError::category);
        let reason = match category {
            ErrorCategory::Config => reasons::AUTH_FAILED,
            ErrorCategory::Tls => reasons::TLS_FAILED,
            ErrorCategory::Full => reasons::BACKEND_FULL,
            _ => reasons::QUORUM_LOST,
        };
        // The node's own reason is more specific, such as a missing database or an old version.
        let reason = told.and_then(BackendError::reason).unwrap_or(reason);
        let told = told.map_or("no answer in time".to_owned(), ToString::to_string);
        let is_open = errors
            .iter()
            .any(|error| error.outcome() == CallOutcome::Unknown);
        let outcome = if is_open {
            CallOutcome::Unknown
        } else {
            CallOutcome::NotApplied
        };
        BackendError::new(
            category,
            outcome,
            format!(
                "only {answered} of {} Redis servers can be used and {} must: {told}",
                self.quorum.nodes(),
                self.quorum.majority(),
            ),
        )
        .with_reason(reason)
    }
}

impl<F, T> Answers<F>
where
    F: Future<Output = (usize, T)>,
{
    /// The next answer; `None` after the last one or when the time has passed.
    pub(super) async fn next(&mut self) -> Option<(usize, T)> {
        timeout_at(self.until, self.pending.next())
            .await
            .ok()
            .flatten()
    }

    /// The number of answers that are outstanding.
    pub(super) fn open(&self) -> usize {
        self.pending.len()
    }

    /// Gives the nodes more time, from now on.
    pub(super) fn extend(&mut self, by: Duration) {
        self.until = Instant::now() + by;
    }
}
