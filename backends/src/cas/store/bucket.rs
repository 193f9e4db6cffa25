//! The backend `bucket`: records in the objects of S3, Google Cloud Storage or Azure Blob Storage, by their conditional writes.
//!
//! * **One object a record.** Its version is its ETag or generation. An ETag may be a hash of the content, and no two writes of a lock
//!   or a heartbeat have the same content.
//! * **There are no notifications.** Waiters poll, and no hold is kept idle.
//! * **Servers differ in the conditions that they check.** So they are [tried](probe) before the first write and the first deletion.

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

/// See [`Store::pace`]. Google Cloud Storage allows one write a second for each object.
pub(crate) const PACE: Duration = Duration::from_millis(2_500);
/// How many objects a page of a list has.
const PAGE: usize = 1_000;

/// The configuration of a [`Bucket`].
#[derive(Clone)]
pub struct BucketConfig {
    /// `s3://bucket/prefix`, `gs://bucket/prefix` or `az://container/prefix`. The prefix is optional.
    pub url: String,
    /// The server, if it is not the cloud's own.
    pub endpoint: Option<String>,
    /// The region of an S3 bucket.
    pub region: Option<String>,
    /// The credentials; without any, the identity in the environment is used.
    pub login: ValueSource<Option<Login>>,
    /// TLS to the server, read before new connections.
    pub tls: ValueSource<Arc<rustls::ClientConfig>>,
    /// The version of the policy's secret files.
    pub files: FilesVersion,
    /// Separates the keys of this policy from those of others.
    pub scope: Scope,
    /// How long the records of unused keys stay at least.
    pub unused_after: Duration,
    /// The clock.
    pub clock: Clock,
}

/// A backend on one bucket.
pub type Bucket = CasBackend<BucketStore>;

/// The records of one scope in a bucket.
pub struct BucketStore {
    client: Client,
    folder: Path,
    floor: KnownFloor,
    /// Set once the server has refused writes whose condition does not hold.
    is_safe: OnceCell<()>,
    can_delete: OnceCell<bool>,
}

impl Bucket {
    /// A backend that connects at its first call.
    pub fn open(config: BucketConfig) -> Self {
        let clock = config.clock.clone();
        let prefix = config.url.splitn(4, '/').nth(3).unwrap_or_default();
        // One segment, so that the folder of a scope contains no other scope. No scope has a comma.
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
        let found = self.client.objects()?.get(path).await;
        let Some(found) = self.unless_changed(found)? else {
            return Ok(None);
        };
        let version = version(found.meta.e_tag.clone(), found.meta.version.clone());
        let value = self.unless_changed(found.bytes().await)?;
        Ok(value.map(|value| StoredRecord::new(value.into(), version)))
    }

    /// Writes an object if it has this version. Returns its new version.
    async fn put(
        &self,
        path: &Path,
        value: Vec<u8>,
        known: Option<&RecordVersion>,
    ) -> Result<Option<RecordVersion>, BackendError> {
        let mode = known
            .map(condition)
            .map_or(PutMode::Create, PutMode::Update);
        let written = self
            .client
            .objects()?
            .put_opts(path, value.into(), mode.into())
            .await;
        Ok(self
            .unless_changed(written)?
            .map(|written| version(written.e_tag, written.version)))
    }

    /// Deletes an object if it has this version. Answers whether it did.
    async fn remove(
        &self,
        path: &Path,
        known: Option<&RecordVersion>,
    ) -> Result<bool, BackendError> {
        let objects = self.client.objects()?;
        let deleted = transport::DELETE_IF
            .scope(known.map(condition), objects.delete(path))
            .await;
        Ok(self.unless_changed(deleted)?.is_some())
    }

    /// The answer of the server; `None` if the object is missing or has another version.
    fn unless_changed<T>(&self, answer: Result<T, Error>) -> Result<Option<T>, BackendError> {
        match answer {
            Ok(answer) => Ok(Some(answer)),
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
        let ((scheme, bucket), path) = (self.client.bucket(), self.path(name));
        match scheme {
            "gs" => format!("gcloud storage rm gs://{bucket}/{path}"),
            "az" => format!("az storage blob delete -c {bucket} -n {path}"),
            _ => format!("aws s3 rm s3://{bucket}/{path}"),
        }
    }

    async fn read(&self, name: &RecordName) -> Result<Option<StoredRecord>, BackendError> {
        self.get(&self.path(name)).await
    }

    async fn write(&self, put: ConditionalWrite<'_>) -> Result<WriteResult, BackendError> {
        self.must_be_safe().await?;
        let written = self
            .put(&self.path(put.name), put.value, put.version)
            .await?;
        Ok(written.map_or(WriteResult::Changed, WriteResult::Done))
    }

    async fn floor(&self) -> Result<u64, BackendError> {
        self.floor.get(self).await
    }

    fn wall_clock_ms(&self) -> i64 {
        self.client.server_clock.unix_millis()
    }

    async fn watch(&self, watcher: &impl Watcher) {
        loop {
            watcher.next_watch().await;
        }
    }

    async fn list(&self, from: Option<String>) -> Result<RecordPage, BackendError> {
        let mut page = RecordPage::default();
        if !self.can_delete().await? {
            return Ok(page);
        }
        let objects = self.client.objects()?;
        let listed = match from {
            Some(from) => objects.list_with_offset(Some(&self.folder), &from.into()),
            None => objects.list(Some(&self.folder)),
        };
        let paths = listed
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

fn version(e_tag: Option<String>, generation: Option<String>) -> RecordVersion {
    RecordVersion(
        [e_tag, generation]
            .map(Option::unwrap_or_default)
            .join("\n")
            .into(),
    )
}

fn condition(version: &RecordVersion) -> UpdateVersion {
    let mut parts = version.0.lines().map(str::to_owned);
    UpdateVersion {
        e_tag: parts.next(),
        version: parts.next(),
    }
}
