//! A Redis Cluster: one [`Redis`] for each primary, and the map from a key to the one that serves it.
//!
//! All names of one lock have one hash tag, so they lie in one slot and on one node.
//!
//! * **`MOVED`** names the new owner of a slot: the map is changed, and the call is repeated there.
//! * **`ASK` and `TRYAGAIN`** mean that the slot is being moved just now. A script needs both names of a lock at one node, so
//!   the call is repeated until the slot has arrived, for a second at most. A small slot takes milliseconds. A lease ends if the
//!   move takes longer than the rest of its ttl.
//! * **A node that cannot be reached** makes the sidecar ask the others for the map: its replica may be the primary now.
//!
//! Only calls that had no effect are repeated here. Hints are published to all nodes, so each node's connection receives them.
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

/// How long a call is repeated while its slot moves.
const REPEATED_FOR: Duration = Duration::from_secs(1);
/// The first pause between repetitions; each is twice as long as the last.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
/// How long one node may take to say who serves what.
const PATIENCE: Duration = Duration::from_secs(1);
/// How soon the nodes are asked again.
const ASK_AFTER: Duration = Duration::from_millis(200);
/// How often they are asked without a reason, so that waiters hear of new nodes.
const ASK_EVERY: Duration = Duration::from_mins(1);

/// A backend on a Redis Cluster.
pub struct RedisCluster {
    /// What all nodes have in common.
    config: RedisConfig,
    /// The nodes that the policy names, `host:port` each.
    seeds: Vec<String>,
    scope: Scope,
    process: u64,
    names: Calls,
    map: Mutex<Map<Arc<Redis>>>,
    /// When the nodes were asked last, held while they are.
    asked: AsyncMutex<Option<Instant>>,
    changed: Notify,
}

impl RedisCluster {
    /// A backend that connects at its first call. `nodes` are some of the cluster's nodes, `host:port` each; the URL of
    /// `config` is not used. `process` is 64 random bits that no other sidecar has.
    ///
    /// # Errors
    /// [`InvalidUrl`] if a node is not `host:port`.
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

    /// The node at an address, which was known before or is new.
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

    /// The node that serves a slot, if the map says so. It is asked for where there is none.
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

    /// Makes a call at the node that serves `key`, and again where it had no effect because the key moved.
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
                    // Another node may serve its slots by now.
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

    /// One slot has another owner. Others probably have, too: the next call for the map learns it.
    fn assign(&self, slot: u16, address: &str) -> Result<(), BackendError> {
        let mut map = self.map.lock();
        let node = self.node(map.nodes(), address)?;
        map.assign(slot, address, node);
        drop(map);
        self.changed.notify_one();
        Ok(())
    }

    /// Asks one node after another who serves what, unless that was asked a moment ago. Cancel safe.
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

    /// Keeps the connections to all primaries, those of a new map too.
    async fn keep_up(&self, events: Arc<dyn EventHandler>) {
        let mut running = FuturesUnordered::new();
        let mut handles: HashMap<String, AbortHandle> = HashMap::new();
        loop {
            let nodes = self.map.lock().nodes().clone();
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
            let is_known = !handles.is_empty();
            let pause = if is_known { ASK_EVERY } else { PATIENCE };
            tokio::select! {
                () = self.changed.notified() => {}
                // Only those that were aborted end.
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

    /// The findings of all nodes, each reason once.
    async fn check(&self) -> Result<Vec<Finding>, BackendError> {
        self.ask_for_map().await?;
        let nodes: Vec<Arc<Redis>> = self.map.lock().nodes().values().cloned().collect();
        let checked = join_all(nodes.iter().map(|node| node.check_server())).await;
        let mut findings: Vec<Finding> = Vec::new();
        let probe = self.owner(self.names.slot(PROBE_KEY)).await?;
        let probed = probe.check_rights().await?;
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
