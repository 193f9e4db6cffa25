//! The Redis Cluster backend: one [`RedisBackend`] for each primary, and a map from hash slots to
//! primaries.
//!
//! All Redis keys of a lock share a hash tag, so they are in the same hash slot and on the same
//! node.
//!
//! * **`MOVED`** names the new owner of a slot. The map is updated, and the call is retried there.
//! * **`ASK` and `TRYAGAIN`** mean that the slot is being migrated. A script needs both Redis keys
//!   of a lock on the same node, so the call is retried until the migration has finished, for at
//!   most one second. A small slot migrates in milliseconds. A lease is lost if the migration takes
//!   longer than its remaining ttl.
//! * **An unreachable node** triggers a refresh of the map from the other nodes, because its
//!   replica may have been promoted.
//!
//! This module only retries calls that were not applied. The cluster forwards hints to all nodes,
//! so they arrive on each node's connection.
//!
//! Source: <https://redis.io/docs/latest/operate/oss_and_stack/reference/cluster-spec/>.

use std::{collections::HashMap, pin::Pin, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures::{
    StreamExt as _,
    future::{AbortHandle, Abortable, join_all},
    stream::FuturesUnordered,
};
use parking_lot::Mutex;
use pawl_lock::{
    Backend, BackendError, FencingToken, Key,
    backend::{
        AbandonRequest, AbandonResponse, AcquireRequest, AcquireResponse, BackendProfile,
        CallOutcome, ErrorCategory, EventHandler, FenceResult, Finding, KeyInspection, Mark,
        NewMark, ReleaseRequest, ReleaseResponse, RenewRequest, RenewResponse,
    },
};
use tokio::{
    sync::{Mutex as AsyncMutex, Notify},
    time::{Instant, sleep, timeout},
};

use super::{
    InvalidUrl, Redis, RedisConfig,
    calls::{Calls, PROBE_KEY, Server},
    connection::{Endpoint, Kind, Link},
};
use crate::Scope;
use errors::{Redirect, redirect, refused};
use map::{Map, read};

mod errors;
mod map;

/// How long a call is retried while its slot is being migrated.
const REPEATED_FOR: Duration = Duration::from_secs(1);
/// The pause before the first retry. It doubles with each further retry.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
/// How long one node may take to respond to `CLUSTER SLOTS`. Also the interval between refreshes
/// while no node is known.
const PATIENCE: Duration = Duration::from_secs(1);
/// The minimum time between two refreshes of the slot map.
const ASK_AFTER: Duration = Duration::from_millis(200);
/// How often the slot map is refreshed in the background, so that waiters receive hints from new
/// nodes.
const ASK_EVERY: Duration = Duration::from_mins(1);

/// A backend that stores locks in a Redis Cluster.
pub struct RedisCluster {
    /// The configuration that all nodes share.
    config: RedisConfig,
    /// The nodes listed in the policy, each as `host:port`.
    seeds: Vec<String>,
    scope: Scope,
    process: u64,
    /// Only used to compute the hash slots of keys. Each node has its own client for calls.
    names: Calls,
    map: Mutex<Map<Arc<Redis>>>,
    /// When the slot map was last refreshed. The mutex is held during a refresh.
    asked: AsyncMutex<Option<Instant>>,
    /// Notified when the slot map changes.
    changed: Notify,
}

impl RedisCluster {
    /// Creates a backend that connects on its first call.
    ///
    /// `nodes` lists some of the cluster's nodes, each as `host:port`. The URL in `config` is
    /// ignored. `sidecar_id` is 64 random bits that identify this sidecar.
    ///
    /// # Errors
    /// Returns [`InvalidUrlError`] if a node is not of the form `host:port`.
    pub fn new(
        config: RedisConfig,
        nodes: Vec<String>,
        scope: Scope,
        process: u64,
    ) -> Result<Self, InvalidUrl> {
        let cluster = Self {
            names: Calls::new(&scope, process, config.remember, Server::Alone),
            config,
            seeds: nodes,
            scope,
            process,
            map: Mutex::default(),
            asked: AsyncMutex::default(),
            changed: Notify::new(),
        };

        for node in &cluster.seeds {
            cluster.config_of(node).endpoint()?;
        }

        Ok(cluster)
    }

    fn config_of(&self, address: &str) -> RedisConfig {
        let scheme = if self.config.tls.is_some() {
            "rediss"
        } else {
            "redis"
        };
        RedisConfig {
            url: format!("{scheme}://{address}"),
            ..self.config.clone()
        }
    }

    /// Returns the known node with this address, or creates a new one.
    fn node(
        &self,
        known: &HashMap<String, Arc<Redis>>,
        address: &str,
    ) -> Result<Arc<Redis>, BackendError> {
        if let Some(node) = known.get(address) {
            return Ok(Arc::clone(node));
        }

        let node = Redis::node(self.config_of(address), self.scope.clone(), self.process);
        node.map(Arc::new).map_err(|error| {
            BackendError::new(
                ErrorCategory::Protocol,
                CallOutcome::NotApplied,
                format!(
                    "the Redis Cluster names a node {address} that has no usable address: {error}"
                ),
            )
        })
    }

    /// Returns the node that serves a slot. Refreshes the map first if it has no owner for the
    /// slot.
    async fn owner(&self, slot: u16) -> Result<Arc<Redis>, BackendError> {
        if let Some(node) = self.map.lock().owner(slot) {
            return Ok(node);
        }

        self.ask_for_map().await?;
        self.map.lock().owner(slot).ok_or_else(|| {
            BackendError::new(
                ErrorCategory::Unavailable,
                CallOutcome::NotApplied,
                format!("no node of the Redis Cluster serves the slot {slot}"),
            )
        })
    }

    /// Runs a call on the node that serves `key`. Retries the call if it was not applied because
    /// the slot has moved or is being migrated.
    async fn at_owner<T, F>(
        &self,
        key: &Key,
        call: impl Fn(Arc<Redis>) -> F,
    ) -> Result<T, BackendError>
    where
        F: Future<Output = Result<T, BackendError>>,
    {
        let slot = self.names.slot(key.as_str());
        let start = Instant::now();
        let mut pause = FIRST_PAUSE;

        loop {
            let node = self.owner(slot).await?;
            let error = match call(Arc::clone(&node)).await {
                Err(error) if error.outcome() == CallOutcome::NotApplied => error,
                answer => return answer,
            };

            let is_late = start.elapsed() > REPEATED_FOR;
            match redirect(&error) {
                Some(Redirect::Moved(address)) if !is_late => self.assign(slot, &address)?,
                Some(Redirect::Moving) if !is_late => {
                    sleep(pause).await;
                    pause *= 2;
                }
                None if error.category() == ErrorCategory::Connection => {
                    // Another node may have taken over the slots of the unreachable one.
                    self.ask_for_map().await?;
                    let owner = self.owner(slot).await?;
                    if is_late || Arc::ptr_eq(&owner, &node) {
                        return Err(error);
                    }
                }
                _ => return Err(error),
            }
        }
    }

    /// Records a slot's new owner. Other slots have probably moved too, which the next refresh will
    /// show.
    fn assign(&self, slot: u16, address: &str) -> Result<(), BackendError> {
        let mut map = self.map.lock();
        let node = self.node(map.nodes(), address)?;
        map.assign(slot, address, node);
        drop(map);

        self.changed.notify_one();
        Ok(())
    }

    /// Fetches the slot map from the first node that responds, unless it was refreshed a moment
    /// ago. Cancel safe.
    async fn ask_for_map(&self) -> Result<(), BackendError> {
        let mut asked = self.asked.lock().await;
        if asked.is_some_and(|at| at.elapsed() < ASK_AFTER) {
            return Ok(());
        }

        let known: Vec<String> = self.map.lock().nodes().keys().cloned().collect();
        let mut failure = None;
        for address in known.iter().chain(&self.seeds) {
            match self.ask_node(address).await {
                Ok(ranges) => {
                    let mut map = self.map.lock();
                    let mut nodes = HashMap::new();
                    for (_, address) in &ranges {
                        let node = self.node(map.nodes(), address)?;
                        nodes.insert(address.clone(), node);
                    }
                    *map = Map::new(&ranges, nodes);
                    drop(map);

                    *asked = Some(Instant::now());
                    self.changed.notify_one();
                    return Ok(());
                }
                Err(error) => failure = Some(error),
            }
        }

        *asked = Some(Instant::now());
        Err(failure.unwrap_or_else(|| {
            BackendError::new(
                ErrorCategory::Connection,
                CallOutcome::NotApplied,
                "no node of the Redis Cluster is known",
            )
        }))
    }

    /// Sends `CLUSTER SLOTS` to one node, over a temporary connection.
    async fn ask_node(&self, address: &str) -> Result<map::Ranges, BackendError> {
        let endpoint = self.config_of(address).endpoint().map_err(|error| {
            BackendError::new(
                ErrorCategory::Config,
                CallOutcome::NotApplied,
                error.to_string(),
            )
        })?;
        let endpoint = Endpoint {
            kind: Kind::ClusterNode,
            ..endpoint
        };

        let asked = async {
            let connection = Link::new(endpoint, None).connection().await?;
            let mut command = redis::Cmd::new();
            command.arg("CLUSTER").arg("SLOTS");
            connection
                .call(&command)
                .await
                .map_err(|error| refused(error, address))
        };
        let answer = timeout(PATIENCE, asked).await.unwrap_or_else(|_| {
            Err(BackendError::new(
                ErrorCategory::Connection,
                CallOutcome::NotApplied,
                format!("the node {address} of the Redis Cluster does not answer"),
            ))
        })?;

        read(&answer, address).ok_or_else(super::reply::not_understood)
    }

    /// Maintains a connection to every primary, following changes of the slot map. Never returns.
    async fn keep_up(&self, events: Arc<dyn EventHandler>) {
        let mut running = FuturesUnordered::new();
        let mut handles: HashMap<String, AbortHandle> = HashMap::new();
        loop {
            let nodes = self.map.lock().nodes().clone();

            // Stop the nodes that have left the map, and start the new ones.
            handles.retain(|address, handle| {
                let stays = nodes.contains_key(address);
                if !stays {
                    handle.abort();
                }
                stays
            });
            for (address, node) in nodes {
                handles.entry(address).or_insert_with(|| {
                    let (handle, registration) = AbortHandle::new_pair();
                    running.push(Abortable::new(node.run(Arc::clone(&events)), registration));
                    handle
                });
            }

            let has_nodes = !handles.is_empty();
            let pause = if has_nodes { ASK_EVERY } else { PATIENCE };
            tokio::select! {
                () = self.changed.notified() => {}
                // A node's future only completes when it has been aborted.
                Some(_) = running.next() => {}
                () = sleep(pause) => drop(self.ask_for_map().await),
            }
        }
    }
}

#[async_trait]
impl Backend for RedisCluster {
    fn profile(&self) -> BackendProfile {
        BackendProfile::REDIS
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<AcquireResponse, BackendError> {
        self.at_owner(&request.key, move |node| async move {
            node.acquire(request).await
        })
        .await
    }

    async fn renew(&self, request: &RenewRequest) -> Result<RenewResponse, BackendError> {
        self.at_owner(&request.key, move |node| async move {
            node.renew(request).await
        })
        .await
    }

    async fn release(&self, request: &ReleaseRequest) -> Result<ReleaseResponse, BackendError> {
        self.at_owner(&request.key, move |node| async move {
            node.release(request).await
        })
        .await
    }

    async fn abandon(&self, request: &AbandonRequest) -> Result<AbandonResponse, BackendError> {
        self.at_owner(&request.key, move |node| async move {
            node.abandon(request).await
        })
        .await
    }

    async fn inspect(&self, key: &Key) -> Result<KeyInspection, BackendError> {
        self.at_owner(key, move |node| async move { node.inspect(key).await })
            .await
    }

    async fn fence(&self, key: &Key, token: FencingToken) -> Result<FenceResult, BackendError> {
        self.at_owner(key, move |node| async move { node.fence(key, token).await })
            .await
    }

    async fn mark(&self, key: &Key, new: Option<NewMark>) -> Result<Option<Mark>, BackendError> {
        self.at_owner(key, move |node| async move { node.mark(key, new).await })
            .await
    }

    /// Returns the findings of all nodes, with at most one finding for each reason.
    async fn check(&self) -> Result<Vec<Finding>, BackendError> {
        self.ask_for_map().await?;
        let nodes: Vec<Arc<Redis>> = self.map.lock().nodes().values().cloned().collect();
        let checked = join_all(nodes.iter().map(|node| node.check_server())).await;

        // The probe script can only run on the node that serves its key.
        let probe = self.owner(self.names.slot(PROBE_KEY)).await?;
        let probed = probe.check_rights().await?;

        let mut findings: Vec<Finding> = Vec::new();
        for found in checked.into_iter().chain([Ok(probed)]) {
            for finding in found? {
                if findings.iter().all(|known| known.reason != finding.reason) {
                    findings.push(finding);
                }
            }
        }

        Ok(findings)
    }

    fn disconnect(&self) -> bool {
        self.map
            .lock()
            .nodes()
            .values()
            .all(|node| node.disconnect())
    }

    fn run(
        self: Arc<Self>,
        events: Arc<dyn EventHandler>,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move { self.keep_up(events).await })
    }
}
