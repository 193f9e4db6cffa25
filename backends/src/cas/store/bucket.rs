//! The `bucket` backend, which stores records in S3, Google Cloud Storage or Azure Blob Storage by
//! using conditional writes.
//!
//! * **Each record is one object.** Its version is the object's ETag or generation. An ETag may be
//!   a hash of the content, which is safe because no two writes of a lock or a heartbeat have the
//!   same content.
//! * **There are no notifications.** Waiters poll, and idle holds are not retained.
//! * **Not every server enforces preconditions**, so the server is [probed](probe) before the first
//!   write and the first deletion.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt as _, TryStreamExt as _};
use object_store::{Error, ObjectStoreExt as _, PutMode, UpdateVersion, path::Path};
use pawl_kit::clock::Clock;
use pawl_lock::{
    BackendError,
    backend::{BackendProfile, Finding},
    record::RecordVersion,
};
use tokio::sync::OnceCell;

use super::{ConditionalWrite, RecordName, RecordPage, Store, StoredRecord, WriteResult};
use crate::{
    Login, Scope, ValueSource,
    cas::{CasBackend, floor::KnownFloor, store::Watcher},
    connection::backoff::FilesVersion,
};
use client::Client;

mod client;
mod probe;
mod transport;

/// The interval between two writes of queue entries to one record. Google Cloud Storage allows only
/// one write per second to each object.
pub(crate) const PACE: Duration = Duration::from_millis(2_500);
/// The maximum number of objects in one page of a listing.
const PAGE: usize = 1_000;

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
    /// The credentials. If there are none, the cloud identity from the environment is used.
    pub login: ValueSource<Option<Login>>,
    /// The TLS settings, which are read again whenever the connection pool is replaced.
    pub tls: ValueSource<Arc<rustls::ClientConfig>>,
    /// Returns the version of the policy's secret files. When it changes, the credentials are read
    /// again.
    pub files: FilesVersion,
    /// The scope that separates the keys of this policy from those of others.
    pub scope: Scope,
    /// The minimum time for which the record of an unused key is kept.
    pub unused_after: Duration,
    /// The local clock. Its wall time is corrected to match the server's.
    pub clock: Clock,
}

/// A backend that stores its locks in one bucket.
pub type Bucket = CasBackend<BucketStore>;

/// Stores the records of one scope as objects in a bucket.
pub struct BucketStore {
    client: Client,
    /// The path under which all objects of the scope are stored.
    folder: Path,
    floor: KnownFloor,
    /// Set once a probe has shown that the server rejects writes whose precondition fails.
    is_safe: OnceCell<()>,
    /// The result of the probe for conditional deletes.
    can_delete: OnceCell<bool>,
}

impl Bucket {
    /// Creates the backend. It does not connect until its first call.
    pub fn open(config: BucketConfig) -> Self {
        let clock = config.clock.clone();
        let prefix = config.url.splitn(4, '/').nth(3).unwrap_or_default();
        // Make the scope a single path segment, so that listing one scope never includes another.
        // This is unambiguous, because no scope contains a comma.
        let scope = config.scope.as_str().replace('/', ",");

        let store = BucketStore {
            folder: Path::from(format!("{prefix}/{scope}")),
            client: Client::new(config),
            floor: KnownFloor::new(clock.clone()),
            is_safe: OnceCell::new(),
            can_delete: OnceCell::new(),
        };
        Self::new(store, clock)
    }
}

impl BucketStore {
    fn path(&self, name: &RecordName) -> Path {
        self.folder
            .clone()
            .join(name.short(&self.client.config.scope))
    }

    async fn get(&self, path: &Path) -> Result<Option<StoredRecord>, BackendError> {
        let result = self.client.objects()?.get(path).await;
        let Some(object) = self.unless_changed(result)? else {
            return Ok(None);
        };

        let version = version(object.meta.e_tag.clone(), object.meta.version.clone());
        let value = self.unless_changed(object.bytes().await)?;
        Ok(value.map(|value| StoredRecord::new(value.into(), version)))
    }

    /// Writes an object if it has the `expected` version or, for `None`, does not exist. Returns
    /// the new version, or `None` if the precondition failed.
    async fn put(
        &self,
        path: &Path,
        value: Vec<u8>,
        expected: Option<&RecordVersion>,
    ) -> Result<Option<RecordVersion>, BackendError> {
        let mode = expected
            .map(condition)
            .map_or(PutMode::Create, PutMode::Update);

        let result = self
            .client
            .objects()?
            .put_opts(path, value.into(), mode.into())
            .await;
        Ok(self
            .unless_changed(result)?
            .map(|object| version(object.e_tag, object.version)))
    }

    /// Deletes an object if it has the `expected` version or, for `None`, unconditionally. Returns
    /// whether the object was deleted.
    async fn remove(
        &self,
        path: &Path,
        expected: Option<&RecordVersion>,
    ) -> Result<bool, BackendError> {
        let store = self.client.objects()?;
        let result = transport::DELETE_IF
            .scope(expected.map(condition), store.delete(path))
            .await;
        Ok(self.unless_changed(result)?.is_some())
    }

    /// Converts the result of a request. Returns `None` if the object does not exist or a
    /// precondition failed.
    fn unless_changed<T>(&self, result: Result<T, Error>) -> Result<Option<T>, BackendError> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(
                Error::NotFound { .. } | Error::Precondition { .. } | Error::AlreadyExists { .. },
            ) => Ok(None),
            Err(error) => Err(self.client.failed(&error)),
        }
    }
}

impl Store for BucketStore {
    const PROFILE: BackendProfile = BackendProfile::BUCKET;
    const READS_FIRST: bool = true;
    const MAX_CALLS: usize = 32;

    fn pace(&self) -> Duration {
        PACE
    }

    fn removal(&self, name: &RecordName) -> String {
        let (scheme, bucket) = self.client.bucket();
        let path = self.path(name);

        match scheme {
            "gs" => format!("gcloud storage rm gs://{bucket}/{path}"),
            "az" => format!("az storage blob delete -c {bucket} -n {path}"),
            _ => format!("aws s3 rm s3://{bucket}/{path}"),
        }
    }

    async fn read(&self, name: &RecordName) -> Result<Option<StoredRecord>, BackendError> {
        self.get(&self.path(name)).await
    }

    async fn write(&self, write: ConditionalWrite<'_>) -> Result<WriteResult, BackendError> {
        self.must_be_safe().await?;

        let new_version = self
            .put(&self.path(write.name), write.value, write.version)
            .await?;
        Ok(new_version.map_or(WriteResult::Changed, WriteResult::Done))
    }

    async fn floor(&self) -> Result<u64, BackendError> {
        self.floor.get(self).await
    }

    fn wall_clock_ms(&self) -> i64 {
        self.client.server_clock.unix_millis()
    }

    async fn watch(&self, watcher: &impl Watcher) {
        // A bucket has no notifications, so watch commands are ignored.
        loop {
            watcher.next_watch().await;
        }
    }

    async fn list(&self, from: Option<String>) -> Result<RecordPage, BackendError> {
        let mut page = RecordPage::default();
        // Only the sweep lists records, and it has nothing to do if they cannot be deleted.
        if !self.can_delete().await? {
            return Ok(page);
        }

        let store = self.client.objects()?;
        let listing = match from {
            Some(from) => store.list_with_offset(Some(&self.folder), &from.into()),
            None => store.list(Some(&self.folder)),
        };
        let paths = listing
            .take(PAGE)
            .map_ok(|object| object.location)
            .try_collect()
            .await;
        let paths: Vec<Path> = self.unless_changed(paths)?.unwrap_or_default();

        for path in &paths {
            page.records
                .extend(self.get(path).await?.and_then(|stored| {
                    let name = RecordName::of_short(
                        &self.client.config.scope,
                        path.filename()?,
                        &stored.value,
                    )?;
                    Some((name, stored))
                }));
        }

        page.next = paths.get(PAGE - 1).map(Path::to_string);
        Ok(page)
    }

    async fn delete(
        &self,
        records: Vec<(RecordName, RecordVersion)>,
        floor: u64,
    ) -> Result<(), BackendError> {
        if self.floor.raise(self, floor).await? {
            for (name, version) in records {
                self.remove(&self.path(&name), Some(&version)).await?;
            }
        }
        Ok(())
    }

    fn unused_after(&self) -> Duration {
        self.client.config.unused_after
    }

    async fn check(&self) -> Result<Vec<Finding>, BackendError> {
        self.client.reload();
        self.floor.read(self).await?;
        let mut findings = self.findings().await?;
        findings.extend(self.client.server_clock.finding());
        Ok(findings)
    }
}

/// Packs an object's ETag and generation into a record version, one per line.
fn version(e_tag: Option<String>, generation: Option<String>) -> RecordVersion {
    RecordVersion(
        [e_tag, generation]
            .map(Option::unwrap_or_default)
            .join("\n")
            .into(),
    )
}

/// Unpacks a record version into the precondition of a write or a deletion.
fn condition(version: &RecordVersion) -> UpdateVersion {
    let mut parts = version.0.lines().map(str::to_owned);
    UpdateVersion {
        e_tag: parts.next(),
        version: parts.next(),
    }
}
