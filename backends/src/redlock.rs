//! The `redlock` backend: an odd number of independent Redis servers that decide by majority.
//!
//! [`pawl_lock::quorum`] defines the voting rules. Each node runs the scripts of [`super::redis`],
//! on keys with a different prefix (`pawl:redlock:{…}`).
//!
//! # Protocol
//! * **Each call goes to all nodes at once, and returns as soon as its result is certain.** A node
//!   that does not respond within [`RedlockConfig::timeout_for`] is treated as down, except by a
//!   renewal. A bounded set of background tasks finishes the calls to slow nodes. Each node has its
//!   own connection, so a dead node does not delay the others.
//! * **An acquire and a release each cost one command per node.** A second phase, in which the
//!   nodes agree on one token, is needed only if no majority assigned the same token, or if the
//!   votes took a second.
//! * **A failed attempt is undone before the call returns**, on every node that granted it. Until a
//!   node has confirmed that, it cannot vote on the same attempt again, because the delayed command
//!   might undo a later grant.
//! * **Restarts:** a node may vote only after it has been running for longer than the longest ttl.
//! * **Repairs:** a hold is copied to the nodes that lack it (see [`repairs`]).
//! * **A key counts as held only if a majority reports the same hold.** Otherwise the vote was
//!   split, and the refusal says so.
//! * **Hints:** each node notifies waiters independently, and one hint is enough. No hint is sent
//!   after a split vote, in which competing attempts each got only a minority.
//!
//! # Limits
//! Waiters are not ordered. Queue entries exist only so that they receive hints, and
//! [`QueueOrder::Fifo`] is rejected at admission.
//!
//! The safety class is `BestEffort`. A node whose clock jumps forward expires holds early, and may
//! report a longer uptime than it has. See `docs/backends/redlock.md`.
//!
//! [`QueueOrder::Fifo`]: pawl_lock::lease::QueueOrder::Fifo

use std::{pin::Pin, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures::future::{join, join_all};
use pawl_kit::clock::Clock;
use pawl_lock::{
    Backend, BackendError, Key, KeyPrefix, Occurrence, Ttl,
    backend::{
        AbandonRequest, AbandonResponse, AcquireRequest, AcquireResponse, BackendEvent,
        BackendProfile, EventHandler, Finding, KeyInspection, KeyPage, ReleaseRequest,
        ReleaseResponse, RenewRequest, RenewResponse,
    },
    breaks::{BreakWrite, BreakableHold},
    mark::{ListedMark, Mark, MarkRequest, MarkResponse},
    quorum::Quorum,
};

use super::{
    Scope, hint,
    redis::{
        calls::{ScriptClient, ServerRole, hint_channel},
        connection::{ChannelSubscription, RedisConnectionManager, SubscriptionEvent},
    },
    sink::{EventSink, EventSubscription},
};
use attempt::run_attempt;
use node::QuorumNode;
use nodes::NodeSet;

pub use config::{InvalidNodesError, RedlockConfig};

mod attempt;
mod breaks;
mod config;
mod holds;
mod list;
mod longest_ttl;
mod marks;
mod node;
mod nodes;
mod queries;
mod repairs;
mod undo;
pub mod votes;

/// A backend that stores each lock on a majority of independent Redis servers.
pub struct RedlockBackend {
    nodes: Arc<NodeSet>,
    sink: Arc<EventSink>,
}

impl RedlockBackend {
    /// Creates a backend that connects on its first call. `sidecar_id` is 64 random bits that
    /// identify this sidecar.
    ///
    /// # Errors
    /// Returns [`InvalidNodesError`] unless the configuration has valid URLs for an odd number of
    /// distinct servers, from 3 to 15.
    pub fn new(
        config: RedlockConfig,
        scope: Scope,
        sidecar_id: u64,
        clock: Clock,
    ) -> Result<Self, InvalidNodesError> {
        let quorum = Quorum::try_new(config.nodes.len())?;
        let sink: Arc<EventSink> = Arc::default();

        let mut nodes: Vec<QuorumNode> = Vec::with_capacity(config.nodes.len());
        for (index, url) in config.nodes.iter().enumerate() {
            let endpoint =
                config
                    .node_config(url)
                    .endpoint()
                    .map_err(|source| InvalidNodesError::Url {
                        node: index + 1,
                        source,
                    })?;

            let server = endpoint.name();
            if nodes
                .iter()
                .any(|node| node.name().eq_ignore_ascii_case(&server))
            {
                return Err(InvalidNodesError::Duplicate { server });
            }

            let subscription = hint_subscription(sidecar_id, Arc::clone(&sink));
            nodes.push(QuorumNode::new(RedisConnectionManager::new(
                endpoint,
                Some(subscription),
            )));
        }

        let scripts = ScriptClient::new(
            &scope,
            sidecar_id,
            config.keep_tokens,
            ServerRole::RedlockNode,
        )
        .with_host(config.participant.host.as_ref())
        .with_events(Arc::clone(&sink));
        Ok(Self {
            nodes: Arc::new(NodeSet::new(config, quorum, scripts, clock, nodes)),
            sink,
        })
    }
}

/// Creates a subscription that forwards one node's hints to `sink`.
fn hint_subscription(sidecar_id: u64, sink: Arc<EventSink>) -> ChannelSubscription {
    ChannelSubscription {
        channel: hint_channel(sidecar_id),
        notify: Arc::new(move |notification| match notification {
            SubscriptionEvent::Resubscribed => sink.send(BackendEvent::Resync),
            SubscriptionEvent::Message(message) => {
                if let Some(event) = hint::parse(message, hint::decode_plain_key) {
                    sink.send(event);
                }
            }
        }),
    }
}

#[async_trait]
impl Backend for RedlockBackend {
    fn profile(&self) -> BackendProfile {
        BackendProfile::REDLOCK
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<AcquireResponse, BackendError> {
        self.nodes.ensure_connected().await;
        let release = None;
        let (_was_owner, response) = run_attempt(&self.nodes, release, request).await?;
        Ok(response)
    }

    async fn renew(&self, request: &RenewRequest) -> Result<RenewResponse, BackendError> {
        holds::renew(&self.nodes, request).await
    }

    async fn release(&self, request: &ReleaseRequest) -> Result<ReleaseResponse, BackendError> {
        match &request.next {
            Some(next) => {
                let (was_owner, next) =
                    run_attempt(&self.nodes, Some(request.clone()), next).await?;
                let next = Some(next);
                Ok(ReleaseResponse { was_owner, next })
            }
            None => holds::release(&self.nodes, request).await,
        }
    }

    async fn abandon(&self, request: &AbandonRequest) -> Result<AbandonResponse, BackendError> {
        holds::abandon(&self.nodes, request).await
    }

    async fn inspect(&self, key: &Key) -> Result<KeyInspection, BackendError> {
        self.nodes.ensure_connected().await;
        queries::inspect(&self.nodes, key).await
    }

    async fn list_keys(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<KeyInspection>, BackendError> {
        self.nodes.ensure_connected().await;
        list::held_keys(&self.nodes, prefix, cursor).await
    }

    async fn list_marks(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<ListedMark>, BackendError> {
        self.nodes.ensure_connected().await;
        list::marked_keys(&self.nodes, prefix, cursor).await
    }

    async fn read_mark(
        &self,
        key: &Key,
        occurrence: Option<&Occurrence>,
    ) -> Result<Option<Mark>, BackendError> {
        self.nodes.ensure_connected().await;
        marks::read(&self.nodes, key, occurrence).await
    }

    async fn change_mark(&self, request: &MarkRequest) -> Result<MarkResponse, BackendError> {
        self.nodes.ensure_connected().await;
        marks::change(&self.nodes, request).await
    }

    async fn read_breaks(
        &self,
        key: &Key,
        _lock_delay: Duration,
    ) -> Result<Vec<BreakableHold>, BackendError> {
        self.nodes.ensure_connected().await;
        breaks::read(&self.nodes, key).await
    }

    async fn write_break(&self, write: &BreakWrite) -> Result<(), BackendError> {
        self.nodes.ensure_connected().await;
        breaks::write(&self.nodes, write).await
    }

    async fn check(&self) -> Result<Vec<Finding>, BackendError> {
        self.nodes.ensure_connected().await;
        queries::check(&self.nodes).await
    }

    fn disconnect(&self) -> bool {
        self.nodes.disconnect()
    }

    fn set_ttls(&self, _: Ttl, max_ttl: Ttl) {
        self.nodes.longest_ttl.set(max_ttl);
    }

    fn run(
        self: Arc<Self>,
        events: Arc<dyn EventHandler>,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let subscription = EventSubscription::new(Arc::clone(&self.sink), events);
        Box::pin(async move {
            let _subscription = subscription;
            let tasks = (0..self.nodes.quorum.nodes()).map(|index| {
                let connection = self.nodes.node(index).manager().maintain();
                join(connection, repairs::run(&self.nodes, index))
            });
            join_all(tasks).await;
        })
    }
}

impl std::fmt::Debug for RedlockBackend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let nodes: Vec<String> = self.nodes.iter().map(QuorumNode::name).collect();
        f.debug_struct("Redlock")
            .field("nodes", &nodes)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
