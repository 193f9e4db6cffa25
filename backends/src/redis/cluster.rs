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
//! * **An unreachable or unavailable node** triggers a refresh of the map, because its replica may
//!   have been promoted, or it may have left the cluster.
//! * **A primary with the host `?`** has not announced a name. Only its keys are refused.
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
    Backend, BackendError, Key, KeyPrefix, Occurrence, Ttl,
    backend::{
        AbandonRequest, AbandonResponse, AcquireRequest, AcquireResponse, BackendProfile,
        CallOutcome, ErrorCategory, EventHandler, Finding, KeyInspection, KeyPage, ReleaseRequest,
        ReleaseResponse, RenewRequest, RenewResponse, status_reasons,
    },
    breaks::{BreakWrite, BreakableHold},
    mark::{ListedMark, Mark, MarkRequest, MarkResponse},
};
use tokio::{
    sync::{Mutex as AsyncMutex, Notify},
    time::{Instant, sleep},
};

use super::{
    InvalidUrlError, RedisBackend, RedisConfig,
    calls::{PROBE_KEY, ScriptClient, ServerRole},
    recovery::RecoveryMemory,
};
use crate::Scope;
use errors::{
    ClusterRedirect, no_slots_error, parse_redirect, unfinished_migration_error, unknown_host_error,
};
use map::HashSlotMap;
pub(super) use member::ClusterMember;
use shard::has_unknown_host;

mod discovery;
mod errors;
mod list;
mod map;
mod member;
mod shard;

/// How long a call is retried while its hash slot moves to another node.
const MAX_RETRY_TIME: Duration = Duration::from_secs(1);
/// The pause before the first retry. It doubles with each further retry.
const INITIAL_BACKOFF: Duration = Duration::from_millis(5);
/// How long one node may take to respond to `CLUSTER SLOTS`. Also the interval between refreshes
/// while no node is known.
pub(super) const MAP_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum time between two refreshes of the slot map.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(200);
/// How often the slot map is refreshed in the background, so that waiters receive hints from new
/// nodes.
const REFRESH_INTERVAL: Duration = Duration::from_mins(1);

/// A backend that stores locks in a Redis Cluster.
pub struct RedisClusterBackend {
    /// The configuration that all nodes share.
    config: RedisConfig,
    /// The nodes listed in the policy, each as `host:port`.
    seeds: Vec<String>,
    scope: Scope,
    sidecar_id: u64,
    /// Only used to compute names and hash slots. Each node has its own client for calls.
    scripts: ScriptClient,
    map: Mutex<HashSlotMap<Arc<RedisBackend>>>,
    recovery_memory: Arc<RecoveryMemory>,
    /// When the slot map was last refreshed, and the result. The mutex is held during a refresh.
    last_refresh: AsyncMutex<Option<(Instant, Result<(), BackendError>)>>,
    /// Notified when the slot map changes.
    map_changed: Notify,
}

impl RedisClusterBackend {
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
        sidecar_id: u64,
    ) -> Result<Self, InvalidUrlError> {
        let cluster = Self {
            scripts: ScriptClient::new(
                &scope,
                sidecar_id,
                config.keep_tokens,
                ServerRole::ClusterNode,
            ),
            recovery_memory: Arc::new(RecoveryMemory::new(config.ttl)),
            config,
            seeds: nodes,
            scope,
            sidecar_id,
            map: Mutex::default(),
            last_refresh: AsyncMutex::default(),
            map_changed: Notify::new(),
        };

        for node in &cluster.seeds {
            cluster.node_config(node).endpoint()?;
        }

        Ok(cluster)
    }

    fn node_config(&self, address: &str) -> RedisConfig {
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
    fn get_or_create_node(
        &self,
        known: &HashMap<String, Arc<RedisBackend>>,
        address: &str,
    ) -> Result<Arc<RedisBackend>, BackendError> {
        if let Some(node) = known.get(address) {
            return Ok(Arc::clone(node));
        }

        let node = RedisBackend::for_cluster_node(
            self.node_config(address),
            self.scope.clone(),
            self.sidecar_id,
            ClusterMember {
                address: address.to_owned(),
                memory: Arc::clone(&self.recovery_memory),
            },
        );

        node.map(Arc::new).map_err(|error| {
            BackendError::new(
                ErrorCategory::Protocol,
                CallOutcome::NotApplied,
                format!("the Redis Cluster reported an invalid node address {address}: {error}"),
            )
        })
    }

    /// Returns the node that serves a hash slot. If the map has no owner for the slot, it is
    /// refreshed first.
    async fn slot_owner(&self, slot: u16) -> Result<Arc<RedisBackend>, BackendError> {
        if let Some(node) = self.map.lock().owner(slot) {
            return Ok(node);
        }

        self.refresh_map().await?;
        let map = self.map.lock();
        map.owner(slot).ok_or_else(|| {
            let mut unreachable = map.unreachable().iter();
            match unreachable.find(|((from, to), _)| (*from..=*to).contains(&slot)) {
                Some((_, address)) => unknown_host_error(address),
                None => BackendError::not_applied(
                    ErrorCategory::Unavailable,
                    format!("no Redis Cluster node serves slot {slot}"),
                ),
            }
        })
    }

    /// Fails if the slot map has a primary without a host.
    fn check_hosts(&self) -> Result<(), BackendError> {
        match self.map.lock().unreachable().first() {
            Some((_, address)) => Err(unknown_host_error(address)),
            None => Ok(()),
        }
    }

    /// Runs a call on the node that serves `key`. Retries the call if it was not applied because
    /// the slot has moved or is being migrated.
    async fn call_owner<T, F>(
        &self,
        key: &Key,
        call: impl Fn(Arc<RedisBackend>) -> F,
    ) -> Result<T, BackendError>
    where
        F: Future<Output = Result<T, BackendError>>,
    {
        let slot = self.scripts.hash_slot(key.as_str());
        let start = Instant::now();
        let mut backoff = INITIAL_BACKOFF;

        loop {
            let node = self.slot_owner(slot).await?;
            let error = match call(Arc::clone(&node)).await {
                Err(error) if error.outcome() == CallOutcome::NotApplied => error,
                result => return result,
            };

            let is_out_of_time = start.elapsed() > MAX_RETRY_TIME;
            match parse_redirect(&error, &node.manager.endpoint().name()) {
                Some(ClusterRedirect::Moved(address)) if has_unknown_host(&address) => {
                    return Err(unknown_host_error(&address));
                }
                Some(ClusterRedirect::Moved(address)) if !is_out_of_time => {
                    self.reassign_slot(slot, &address)?;
                }
                Some(ClusterRedirect::Migrating) if !is_out_of_time => {
                    sleep(backoff).await;
                    backoff *= 2;
                }
                Some(_) => return Err(unfinished_migration_error(slot)),
                None if matches!(
                    error.category(),
                    ErrorCategory::Connection | ErrorCategory::Unavailable
                ) =>
                {
                    // Another node may have taken over the slots. A node that was removed from the
                    // cluster still responds, but cannot redirect.
                    self.refresh_map().await?;
                    let owner = self.slot_owner(slot).await?;
                    if is_out_of_time || Arc::ptr_eq(&owner, &node) {
                        return Err(error);
                    }
                }
                None => return Err(error),
            }
        }
    }

    /// Records a hash slot's new owner. Other slots have probably moved too, which the next refresh
    /// will show.
    fn reassign_slot(&self, slot: u16, address: &str) -> Result<(), BackendError> {
        let mut map = self.map.lock();
        let node = self.get_or_create_node(map.nodes(), address)?;
        map.assign(slot, address, node);
        drop(map);

        self.map_changed.notify_one();
        Ok(())
    }

    /// Refreshes the slot map. If that was tried a moment ago, returns the same result instead.
    /// Cancel safe.
    async fn refresh_map(&self) -> Result<(), BackendError> {
        let mut last_refresh = self.last_refresh.lock().await;
        if let Some((at, result)) = &*last_refresh
            && at.elapsed() < MIN_REFRESH_INTERVAL
        {
            return result.clone();
        }

        let result = self.fetch_map().await;
        *last_refresh = Some((Instant::now(), result.clone()));
        result
    }

    /// Replaces the slot map with that of the first node that knows any slots.
    async fn fetch_map(&self) -> Result<(), BackendError> {
        let known: Vec<String> = self.map.lock().nodes().keys().cloned().collect();
        let mut last_error = None;
        for address in known.iter().chain(&self.seeds) {
            match self.fetch_slot_ranges(address).await {
                Ok(ranges) if ranges.is_empty() => {
                    last_error.get_or_insert_with(|| no_slots_error(address));
                }
                Ok(ranges) => {
                    let mut map = self.map.lock();
                    let mut nodes = HashMap::new();
                    for (_, address) in ranges.iter().filter(|(_, it)| !has_unknown_host(it)) {
                        let node = self.get_or_create_node(map.nodes(), address)?;
                        nodes.insert(address.clone(), node);
                    }
                    *map = HashSlotMap::new(&ranges, nodes);
                    drop(map);

                    self.map_changed.notify_one();
                    return Ok(());
                }
                Err(error) => last_error = Some(error),
            }
        }

        Err(last_error.unwrap_or_else(|| {
            BackendError::new(
                ErrorCategory::Connection,
                CallOutcome::NotApplied,
                "no Redis Cluster nodes are known",
            )
        }))
    }

    /// Maintains a connection to every primary, following changes of the slot map. Never returns.
    async fn maintain_connections(&self, events: Arc<dyn EventHandler>) {
        let mut running = FuturesUnordered::new();
        let mut handles: HashMap<String, AbortHandle> = HashMap::new();
        loop {
            let nodes = self.map.lock().nodes().clone();

            // Stop the background work of the nodes that have left the map, and start it for the
            // new ones.
            handles.retain(|address, handle| {
                let is_in_map = nodes.contains_key(address);
                if !is_in_map {
                    handle.abort();
                }
                is_in_map
            });
            for (address, node) in nodes {
                handles.entry(address).or_insert_with(|| {
                    let (handle, registration) = AbortHandle::new_pair();
                    running.push(Abortable::new(node.run(Arc::clone(&events)), registration));
                    handle
                });
            }

            let has_nodes = !handles.is_empty();
            let pause = if has_nodes {
                REFRESH_INTERVAL
            } else {
                MAP_REQUEST_TIMEOUT
            };
            tokio::select! {
                () = self.map_changed.notified() => {}
                // A node's future only completes when it has been aborted.
                Some(_) = running.next() => {}
                () = sleep(pause) => drop(self.refresh_map().await),
            }
        }
    }
}

#[async_trait]
impl Backend for RedisClusterBackend {
    fn profile(&self) -> BackendProfile {
        BackendProfile::REDIS
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<AcquireResponse, BackendError> {
        self.call_owner(&request.key, move |node| async move {
            node.acquire(request).await
        })
        .await
    }

    async fn renew(&self, request: &RenewRequest) -> Result<RenewResponse, BackendError> {
        self.call_owner(&request.key, move |node| async move {
            node.renew(request).await
        })
        .await
    }

    async fn release(&self, request: &ReleaseRequest) -> Result<ReleaseResponse, BackendError> {
        self.call_owner(&request.key, move |node| async move {
            node.release(request).await
        })
        .await
    }

    async fn abandon(&self, request: &AbandonRequest) -> Result<AbandonResponse, BackendError> {
        self.call_owner(&request.key, move |node| async move {
            node.abandon(request).await
        })
        .await
    }

    async fn inspect(&self, key: &Key) -> Result<KeyInspection, BackendError> {
        self.call_owner(key, move |node| async move { node.inspect(key).await })
            .await
    }

    async fn list_keys(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<KeyInspection>, BackendError> {
        self.list_primaries(cursor, |node, cursor| async move {
            node.list_keys(prefix, cursor.as_deref()).await
        })
        .await
    }

    async fn list_marks(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<ListedMark>, BackendError> {
        self.list_primaries(cursor, |node, cursor| async move {
            node.list_marks(prefix, cursor.as_deref()).await
        })
        .await
    }

    async fn read_mark(
        &self,
        key: &Key,
        occurrence: Option<&Occurrence>,
    ) -> Result<Option<Mark>, BackendError> {
        self.call_owner(key, move |node| async move {
            node.read_mark(key, occurrence).await
        })
        .await
    }

    async fn change_mark(&self, request: &MarkRequest) -> Result<MarkResponse, BackendError> {
        self.call_owner(&request.key, move |node| async move {
            node.change_mark(request).await
        })
        .await
    }

    async fn read_breaks(
        &self,
        key: &Key,
        lock_delay: Duration,
    ) -> Result<Vec<BreakableHold>, BackendError> {
        self.call_owner(key, move |node| async move {
            node.read_breaks(key, lock_delay).await
        })
        .await
    }

    async fn write_break(&self, write: &BreakWrite) -> Result<(), BackendError> {
        self.call_owner(&write.key, move |node| async move {
            node.write_break(write).await
        })
        .await
    }

    /// Returns the findings of all nodes, with only the worst one for each reason.
    async fn check(&self) -> Result<Vec<Finding>, BackendError> {
        self.refresh_map().await?;
        let nodes: Vec<Arc<RedisBackend>> = self.map.lock().nodes().values().cloned().collect();
        let server_results = join_all(nodes.iter().map(|node| node.check_server())).await;

        // The probe script can only run on the node that serves its key.
        let host_error = self.check_hosts().err();
        let permission_findings = match self.slot_owner(self.scripts.hash_slot(PROBE_KEY)).await {
            Err(_) if host_error.is_some() => Vec::new(),
            probe_node => probe_node?.check_permissions().await?,
        };

        let mut findings = Vec::from_iter(host_error.map(|error| Finding {
            fails_acquires: true,
            ..Finding::warning(status_reasons::UNREACHABLE, error.to_string())
        }));
        for result in server_results.into_iter().chain([Ok(permission_findings)]) {
            for finding in result? {
                let severity = |it: &Finding| (it.recovers_at, it.fails_acquires);
                match findings.iter_mut().find(|it| it.reason == finding.reason) {
                    Some(known) if severity(known) < severity(&finding) => *known = finding,
                    Some(_) => {}
                    None => findings.push(finding),
                }
            }
        }

        Ok(findings)
    }

    fn covered_ttl(&self) -> Option<Duration> {
        let map = self.map.lock();
        map.nodes()
            .values()
            .filter_map(|node| node.covered_ttl())
            .min()
    }

    fn set_ttls(&self, ttl: Ttl, _: Ttl) {
        self.recovery_memory.set_policy_ttl(ttl);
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
        Box::pin(async move { self.maintain_connections(events).await })
    }
}
