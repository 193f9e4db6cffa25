//! The `bucket` backend, which stores records in S3, Google Cloud Storage or Azure Blob Storage by
//! using conditional writes.
//!
//! * **Each record is one object.** Its version is the object's ETag or generation. An ETag may be
//!   a hash of the content, which is safe because no two writes of a lock or a heartbeat have the
//!   same content.
//! * **There are no notifications.** Waiters poll, and idle holds are not retained.
//! * **Not every server enforces preconditions**, so the server is [probed](probe) before the first
//!   write and the first deletion. Servers with known faults are [recognized by name](server).

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{Error, ObjectStoreExt as _, PutMode, UpdateVersion, path::Path};
use pawl_kit::clock::Clock;
use pawl_lock::{
    BackendError,
    backend::{BackendProfile, Finding, SafetyClass},
    record::RecordVersion,
};
use tokio::sync::OnceCell;

use super::{ConditionalWrite, RecordName, RecordPage, Store, StoredRecord, WriteResult};
use crate::cas::server_clock::ServerClock;
use crate::{
    Login, Participant, Scope, ValueSource,
    cas::{CasBackend, floor::CachedFloor, store::StoreWatcher},
    connection::backoff::FingerprintSource,
    participant::not_checked,
};
use client::BucketClient;

pub use identity::IdentityHosts;

mod client;
mod identity;
mod list;
mod probe;
mod proxy;
mod server;
mod tokens;
mod transport;

/// The interval between two writes of queue entries to one record. Google Cloud Storage allows only
/// one write per second to each object.
pub(crate) const QUEUE_WRITE_INTERVAL: Duration = Duration::from_millis(2_500);
/// The maximum number of objects in one page of a sweep. Each takes a request of its own, and a
/// sidecar that lives for a few seconds must be able to finish a page.
const PAGE_SIZE: usize = 100;
/// The maximum number of concurrent requests of a sweep.
const SWEEP_CONCURRENCY: usize = 8;

/// The configuration of a [`Bucket`] backend.
#[derive(Clone)]
pub struct BucketConfig {
    /// `s3://bucket/prefix`, `gs://bucket/prefix` or `az://container/prefix`. The prefix is
    /// optional.
    pub url: String,
    /// The URL of the server, if it is not the cloud provider's default.
    pub endpoint: Option<String>,
    /// The region of an S3 bucket.
    pub region: Option<String>,
    /// The value of the header `x-amz-server-side-encryption` for writes to S3.
    pub server_side_encryption: Option<String>,
    /// The KMS key for that encryption.
    pub kms_key_id: Option<String>,
    /// The algorithm of the checksum that is sent with writes to S3, such as `SHA256`.
    pub checksum: Option<String>,
    /// Whether a server is refused if it turns out not to be of the class Safe.
    pub requires_safe_class: bool,
    /// The credentials. If there are none, the cloud identity from the environment is used.
    pub login: ValueSource<Option<Login>>,
    /// The only servers that may receive that identity, or `None` if the endpoint is trusted.
    pub identity_hosts: Option<IdentityHosts>,
    /// Supplies the TLS configuration for the service that issues the identity's tokens.
    pub identity_tls: ValueSource<Arc<rustls::ClientConfig>>,
    /// The TLS settings, which are read again whenever the connection pool is replaced.
    pub tls: ValueSource<Arc<rustls::ClientConfig>>,
    /// Returns a fingerprint of the policy's secret files. When it changes, the credentials are
    /// read again.
    pub secrets_fingerprint: FingerprintSource,
    /// The scope that separates the keys of this policy from those of others.
    pub scope: Scope,
    /// The sidecar that the backend is opened for.
    pub participant: Participant,
    /// The minimum time for which the record of an unused key is kept.
    pub unused_after: Duration,
    /// The local clock. Its wall time is corrected to match the server's.
    pub clock: Clock,
}

/// Returns the endpoint that the environment selects for a bucket's `url`, as AWS's own tools read
/// it. It belongs into [`BucketConfig::endpoint`], because only then is the server fully probed.
pub fn endpoint_from_env(url: &str) -> Option<String> {
    ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"]
        .into_iter()
        .filter_map(|name| std::env::var(name).ok())
        .find(|endpoint| !endpoint.is_empty() && url.starts_with("s3://"))
}

/// A backend that stores its locks in one bucket.
pub type Bucket = CasBackend<BucketStore>;

/// Stores the records of one scope as objects in a bucket.
pub struct BucketStore {
    client: BucketClient,
    /// The path under which all objects of the scope are stored.
    scope_path: Path,
    floor: CachedFloor,
    /// Set once a probe has shown that the server rejects writes whose precondition fails.
    writes_verified: OnceCell<()>,
    /// The result of the probe with concurrent creates. A failure is kept too, because a faulty
    /// server could pass the next race by chance.
    creates_are_atomic: OnceCell<bool>,
    /// Whether preconditions have their ETag without quotes. That probe decides it.
    unquotes_e_tags: AtomicBool,
    /// The result of the probe for conditional deletes.
    can_delete: OnceCell<bool>,
}

impl Bucket {
    /// Creates the backend. It does not connect until its first call.
    pub fn open(config: BucketConfig) -> Self {
        let clock = config.clock.clone();
        let participant = config.participant.clone();
        // The URL splits into the scheme, an empty part, the bucket and the prefix.
        let prefix = config.url.splitn(4, '/').nth(3).unwrap_or_default();
        // Make the scope a single path segment, so that listing one scope never includes another.
        // This is unambiguous, because no scope contains a comma.
        let scope = config.scope.as_str().replace('/', ",");

        let store = BucketStore {
            scope_path: Path::from(format!("{prefix}/{scope}")),
            client: BucketClient::new(config),
            floor: CachedFloor::default(),
            writes_verified: OnceCell::new(),
            creates_are_atomic: OnceCell::new(),
            unquotes_e_tags: AtomicBool::new(false),
            can_delete: OnceCell::new(),
        };
        Self::new(store, clock, participant)
    }
}

impl BucketStore {
    fn object_path(&self, name: &RecordName) -> Path {
        self.scope_path
            .clone()
            .join(name.short_name(&self.client.config.scope))
    }

    async fn get_object(&self, path: &Path) -> Result<Option<StoredRecord>, BackendError> {
        let result = self.client.object_store()?.get(path).await;
        let Some(object) = self.none_on_conflict(result)? else {
            return Ok(None);
        };

        let version = record_version(object.meta.e_tag.clone(), object.meta.version.clone());
        let value = self.none_on_conflict(object.bytes().await)?;
        Ok(value.map(|value| StoredRecord::new(value.into(), version)))
    }

    /// Writes an object if it has the `expected` version or, for `None`, does not exist. Returns
    /// the new version, or `None` if the precondition failed.
    async fn put_object(
        &self,
        path: &Path,
        value: Vec<u8>,
        expected: Option<&RecordVersion>,
    ) -> Result<Option<RecordVersion>, BackendError> {
        let mode = expected
            .map(|version| self.precondition(version))
            .map_or(PutMode::Create, PutMode::Update);

        let result = self
            .client
            .object_store()?
            .put_opts(path, value.into(), mode.into())
            .await;
        Ok(self
            .none_on_conflict(result)?
            .map(|object| record_version(object.e_tag, object.version)))
    }

    /// Deletes an object if it has the `expected` version or, for `None`, unconditionally. Returns
    /// whether the object was deleted.
    async fn delete_object(
        &self,
        path: &Path,
        expected: Option<&RecordVersion>,
    ) -> Result<bool, BackendError> {
        let store = self.client.object_store()?;
        let result = transport::DELETE_PRECONDITION
            .scope(
                expected.map(|version| self.precondition(version)),
                store.delete(path),
            )
            .await;
        Ok(self.none_on_conflict(result)?.is_some())
    }

    /// Unpacks a record version into the precondition of a write or a deletion.
    fn precondition(&self, version: &RecordVersion) -> UpdateVersion {
        let mut parts = version.0.lines();
        let mut e_tag = parts.next();
        if self.unquotes_e_tags.load(Ordering::Relaxed) {
            e_tag = e_tag.map(|e_tag| e_tag.trim_matches('"'));
        }

        UpdateVersion {
            e_tag: e_tag.map(str::to_owned),
            version: parts.next().map(str::to_owned),
        }
    }

    /// Converts the result of a request. Returns `None` if the object does not exist or a
    /// precondition failed.
    fn none_on_conflict<T>(&self, result: Result<T, Error>) -> Result<Option<T>, BackendError> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(
                Error::NotFound { .. } | Error::Precondition { .. } | Error::AlreadyExists { .. },
            ) => Ok(None),
            Err(error) => Err(self.client.convert_error(&error)),
        }
    }
}

impl Store for BucketStore {
    const PROFILE: BackendProfile = BackendProfile::BUCKET;
    const READS_FIRST: bool = true;
    /// The pool keeps this many idle connections.
    const MAX_CONCURRENT_READS: usize = 32;

    fn safety_class(&self) -> SafetyClass {
        self.client.server_check.safety_class()
    }

    fn queue_write_interval(&self) -> Duration {
        QUEUE_WRITE_INTERVAL
    }

    fn has_costly_writes(&self) -> bool {
        true
    }

    fn location(&self, name: &RecordName) -> String {
        let (scheme, bucket) = self.client.scheme_and_bucket();
        let path = self.object_path(name);
        format!("the object {scheme}://{bucket}/{path}")
    }

    async fn read(&self, name: &RecordName) -> Result<Option<StoredRecord>, BackendError> {
        self.get_object(&self.object_path(name)).await
    }

    async fn write(&self, write: ConditionalWrite<'_>) -> Result<WriteResult, BackendError> {
        self.ensure_conditional_writes().await?;

        let new_version = self
            .put_object(&self.object_path(write.name), write.value, write.version)
            .await?;
        Ok(new_version.map_or(WriteResult::Conflict, WriteResult::Applied))
    }

    async fn floor(&self) -> Result<u64, BackendError> {
        self.floor.get(self).await
    }

    fn cached_floor(&self) -> Option<&CachedFloor> {
        Some(&self.floor)
    }

    fn wall_clock_ms(&self) -> i64 {
        self.client.server_clock.unix_millis()
    }

    fn server_clock(&self) -> Option<&ServerClock> {
        Some(&self.client.server_clock)
    }

    async fn watch(&self, watcher: &impl StoreWatcher) {
        // A bucket has no notifications, so watch commands are ignored.
        loop {
            watcher.next_command().await;
        }
    }

    async fn list(&self, cursor: Option<String>) -> Result<RecordPage, BackendError> {
        self.list_records(cursor, PAGE_SIZE, SWEEP_CONCURRENCY)
            .await
    }

    async fn list_quickly(&self, cursor: Option<String>) -> Result<RecordPage, BackendError> {
        let size = Self::MAX_CONCURRENT_READS;
        self.list_records(cursor, size, size).await
    }

    async fn may_delete(&self) -> Result<bool, BackendError> {
        self.can_delete().await
    }

    async fn delete(
        &self,
        records: Vec<(RecordName, RecordVersion)>,
        floor: u64,
    ) -> Result<(), BackendError> {
        if !self.floor.raise(self, floor).await? {
            return Ok(());
        }

        stream::iter(records)
            .map(Ok)
            .try_for_each_concurrent(SWEEP_CONCURRENCY, |(name, version)| async move {
                let path = self.object_path(&name);
                self.delete_object(&path, Some(&version)).await.map(drop)
            })
            .await
    }

    fn unused_after(&self) -> Duration {
        self.client.config.unused_after
    }

    async fn check(&self) -> Result<Vec<Finding>, BackendError> {
        self.client.reload_if_changed();
        self.floor.refresh(self).await?;
        let mut findings = if self.client.config.participant.has_full_access() {
            self.check_preconditions().await?
        } else {
            vec![not_checked(
                "whether the server accepts the sidecars' writes, and enforces their preconditions",
            )]
        };
        findings.extend(self.client.server_check.finding());
        findings.extend(self.client.server_clock.finding());
        Ok(findings)
    }
}

/// Packs an object's ETag and generation into a record version, one per line.
fn record_version(e_tag: Option<String>, generation: Option<String>) -> RecordVersion {
    RecordVersion(
        [e_tag, generation]
            .map(Option::unwrap_or_default)
            .join("\n")
            .into(),
    )
}
