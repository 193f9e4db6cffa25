//! The `kubernetes` backend, which stores records in Lease objects (`coordination.k8s.io/v1`) in
//! the policy's namespace, and so needs no other server.
//!
//! * **Each record is one Lease** ([`lease`]). Every write is conditional on the `uid` and the
//!   `resourceVersion` that were read.
//! * **Leases cannot be shared with other programs.** A Lease's `renewTime` does not change while a
//!   heartbeat extends the hold, so client-go's leader election would consider it expired and take
//!   it over.
//! * **Attempts are rate-limited** ([`budget`]), because the API server serves the whole cluster.

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    BackendError,
    backend::{BackendProfile, Finding},
    record::RecordVersion,
};
use serde_json::{Value, json};

use super::{ConditionalWrite, RecordName, RecordPage, Store, StoredRecord, WriteResult};
use crate::{
    cas::{CasBackend, floor::CachedFloor, server_clock::ServerClock, store::StoreWatcher},
    connection::manager::ConnectionManager,
};
pub use budget::RequestBudget;
pub use config::{ApiAccess, KubernetesConfig, server_from_kubeconfig};
use errors::ApiOperation;
use lease::LeaseMapper;

mod budget;
mod check;
mod client;
mod config;
mod errors;
mod lease;
mod startup;
mod watch;

/// A backend that stores its locks in the Leases of one namespace.
pub type Kubernetes = CasBackend<KubernetesStore>;

/// Stores the records of one scope as Leases in a namespace.
pub struct KubernetesStore {
    config: KubernetesConfig,
    lease_mapper: LeaseMapper,
    connections: ConnectionManager<ApiAccess>,
    floor: CachedFloor,
    server_clock: ServerClock,
    permission_cache: check::PermissionCache,
    last_outage: startup::LastOutage,
}

impl Kubernetes {
    /// Creates the backend. It does not connect until its first call.
    pub fn open(config: KubernetesConfig) -> Self {
        let clock = config.clock.clone();
        let participant = config.participant.clone();
        let store = KubernetesStore {
            lease_mapper: LeaseMapper::new(config.scope.clone(), &config.policy),
            connections: ConnectionManager::with_dialer(config.access.clone(), Arc::default()),
            floor: CachedFloor::default(),
            server_clock: ServerClock::new(clock.clone()),
            permission_cache: check::PermissionCache::default(),
            last_outage: startup::LastOutage::new(clock.clone()),
            config,
        };
        Self::new(store, clock, participant)
    }
}

impl KubernetesStore {
    /// Returns the path of a record's Lease, relative to the namespace's Lease collection.
    fn lease_path(&self, name: &RecordName) -> String {
        format!("/{}", self.lease_mapper.lease_name(name))
    }

    /// Lists a page of at most `limit` of the scope's records.
    async fn list_scope(
        &self,
        cursor: Option<String>,
        limit: usize,
    ) -> Result<RecordPage, BackendError> {
        self.admit().await?;
        let selector = self.lease_mapper.selector();
        let (page, _version) = self.list_page(&selector, cursor, limit).await?;
        Ok(page)
    }
}

impl Store for KubernetesStore {
    const PROFILE: BackendProfile = BackendProfile::KUBERNETES;
    const MAX_CONCURRENT_READS: usize = 64;

    async fn admit(&self) -> Result<(), BackendError> {
        self.config.budget.admit(&self.config.clock).await
    }

    fn location(&self, name: &RecordName) -> String {
        format!(
            "the Lease {}/{}",
            self.config.namespace,
            self.lease_mapper.lease_name(name)
        )
    }

    async fn read(&self, name: &RecordName) -> Result<Option<StoredRecord>, BackendError> {
        let lease = self
            .send(ApiOperation::Get, &self.lease_path(name), None)
            .await?;
        Ok(lease.map(lease::extract_record))
    }

    async fn write(&self, write: ConditionalWrite<'_>) -> Result<WriteResult, BackendError> {
        let (operation, path) = match write.version {
            None => (ApiOperation::Create, String::new()),
            Some(_) => (ApiOperation::Update, self.lease_path(write.name)),
        };
        let object = self.lease_mapper.build_lease(&write, self.wall_clock_ms());

        let written = self.send(operation, &path, Some(object)).await?;
        Ok(written.map_or(WriteResult::Conflict, |lease| {
            WriteResult::Applied(lease::extract_record(lease).version)
        }))
    }

    async fn floor(&self) -> Result<u64, BackendError> {
        self.floor.get(self).await
    }

    fn cached_floor(&self) -> Option<&CachedFloor> {
        Some(&self.floor)
    }

    fn wall_clock_ms(&self) -> i64 {
        self.server_clock.unix_millis()
    }

    fn server_clock(&self) -> Option<&ServerClock> {
        Some(&self.server_clock)
    }

    async fn watch(&self, watcher: &impl StoreWatcher) {
        self.watch_loop(watcher).await;
    }

    async fn list(&self, cursor: Option<String>) -> Result<RecordPage, BackendError> {
        self.list_scope(cursor, client::PAGE_SIZE).await
    }

    async fn list_quickly(&self, cursor: Option<String>) -> Result<RecordPage, BackendError> {
        self.list_scope(cursor, Self::MAX_CONCURRENT_READS).await
    }

    async fn delete(
        &self,
        records: Vec<(RecordName, RecordVersion)>,
        floor: u64,
    ) -> Result<(), BackendError> {
        if self.floor.raise(self, floor).await? {
            for (name, version) in records {
                self.admit().await?;
                let options = json!({"preconditions": lease::preconditions(&version)});
                self.send::<Value>(ApiOperation::Delete, &self.lease_path(&name), Some(options))
                    .await?;
            }
        }
        Ok(())
    }

    fn unused_after(&self) -> Duration {
        self.config.unused_after
    }

    fn disconnect(&self) {
        self.connections.disconnect();
    }

    async fn check(&self) -> Result<Vec<Finding>, BackendError> {
        let mut findings = self.check_access().await?;
        findings.extend(self.server_clock.finding());
        Ok(findings)
    }
}
