//! Tests that the server enforces the preconditions of writes and deletions. Some S3-compatible
//! servers ignore them and report success.

use std::{sync::atomic::Ordering, time::Duration};

use futures::{StreamExt as _, future::join, stream::FuturesUnordered};
use object_store::path::Path;
use pawl_lock::{
    BackendError,
    backend::{ErrorCategory, Finding, status_reasons},
    record::RecordVersion,
};

use tokio::time::timeout;

use super::BucketStore;

/// How often the probe repeats an update that has collided with the probe of another sidecar.
const MAX_UPDATE_ATTEMPTS: usize = 5;
/// How many requests of the probe race to create one object.
const CONCURRENT_CREATES: usize = 8;
/// How long that race goes on after its first winner, and how long its object may take to delete. A
/// server that locks the object can keep the losers waiting for seconds, as SeaweedFS does.
const LOSER_TIMEOUT: Duration = Duration::from_millis(500);

impl BucketStore {
    /// Fails if the server does not support conditional writes, and returns a finding if unused
    /// objects cannot be deleted.
    pub(super) async fn check_preconditions(&self) -> Result<Vec<Finding>, BackendError> {
        self.ensure_conditional_writes().await?;

        let message = "cannot delete the objects of unused keys: the sidecar lacks permission, or \
                       the server does not enforce preconditions on or after a delete; use a \
                       bounded set of keys, and add a lifecycle rule that expires heartbeat.* \
                       and probe.* objects after a day";
        let finding = Finding::warning(status_reasons::SWEEP_FORBIDDEN, message.to_owned());

        // Locks work without deletions, so an error is ignored here. The next check repeats the
        // probe.
        Ok(if self.can_delete().await.unwrap_or(true) {
            Vec::new()
        } else {
            vec![finding]
        })
    }

    /// Fails unless the server enforces the preconditions of writes. Only success is cached.
    pub(super) async fn ensure_conditional_writes(&self) -> Result<(), BackendError> {
        // The two probes run together, so that the race does not delay a sidecar's first lock.
        let probe = || async {
            let (sequential, concurrent) = join(
                self.probe_sequential_writes(),
                self.probe_concurrent_creates(),
            )
            .await;
            sequential.and(concurrent)
        };
        self.writes_verified.get_or_try_init(probe).await.copied()
    }

    /// Fails unless the server refuses to create an object twice and to overwrite a version other
    /// than the expected one, but accepts the expected one.
    async fn probe_sequential_writes(&self) -> Result<(), BackendError> {
        let path = self.scope_path.clone().join("probe");
        // With no expected version, a write may only create the object.
        if self.accepts_write(&path, None).await? && self.accepts_write(&path, None).await? {
            return Err(ignored_precondition_error());
        }

        // RFC 9110 has quotes in `If-Match`, but Ceph 16 matches an ETag only without them.
        for unquotes in [false, true] {
            self.unquotes_e_tags.store(unquotes, Ordering::Relaxed);
            if self
                .accepts_write(&path, Some(&nonexistent_version()))
                .await?
            {
                return Err(ignored_precondition_error());
            }
            // The cloud providers' own servers are known to accept updates.
            if self.client.config.endpoint.is_none() || self.accepts_update(&path).await? {
                return Ok(());
            }
        }

        // No lock could ever be released on this server.
        let message = "the object store rejected a write with a valid precondition \
                       (If-Match): use a server that supports conditional writes";
        Err(BackendError::not_applied(ErrorCategory::Config, message)
            .with_reason(status_reasons::VERSION_UNSUPPORTED))
    }

    /// Fails if the server lets several concurrent requests create one object. The cloud providers'
    /// own servers and a current SeaweedFS are known not to.
    async fn probe_concurrent_creates(&self) -> Result<(), BackendError> {
        let (scheme, _) = self.client.scheme_and_bucket();
        let is_known = self.client.config.endpoint.is_none()
            || self.client.server_check.is_known_to_be_atomic();
        if scheme != "s3" || is_known {
            return Ok(());
        }

        let race = || async {
            let path = self.unique_probe_path();
            let creates = (0..CONCURRENT_CREATES).map(|_| self.accepts_write(&path, None));
            let mut creates: FuturesUnordered<_> = creates.collect();
            let mut results = Vec::new();
            while !matches!(results.last(), Some(Ok(true)))
                && let Some(result) = creates.next().await
            {
                results.push(result);
            }
            let losers = creates.take_until(tokio::time::sleep(LOSER_TIMEOUT));
            results.extend(losers.collect::<Vec<_>>().await);

            // Locks work without the permission to delete.
            drop(timeout(LOSER_TIMEOUT, self.delete_object(&path, None)).await);

            // If the race has a winner, a server may well throttle the others.
            match results.iter().filter(|it| matches!(it, Ok(true))).count() {
                0 => results.into_iter().find(Result::is_err).unwrap_or(Ok(true)),
                winners => Ok(winners == 1),
            }
        };
        if *self.creates_are_atomic.get_or_try_init(race).await? {
            return Ok(());
        }

        let message = "the object store let several concurrent writes create one object \
                       (If-None-Match), so a key could have two holders: use a server whose \
                       conditional writes are atomic, and restart the sidecar";
        Err(BackendError::not_applied(ErrorCategory::Unsafe, message)
            .with_reason(status_reasons::VERSION_UNSUPPORTED))
    }

    /// Returns the path of an object that no other probe uses.
    fn unique_probe_path(&self) -> Path {
        let name = format!("probe.{:x}", rand::random::<u64>());
        self.scope_path.clone().join(name)
    }

    /// Returns whether the server accepts a write that expects the object's current version.
    async fn accepts_update(&self, path: &Path) -> Result<bool, BackendError> {
        let read_version = || async {
            Ok::<_, BackendError>(self.get_object(path).await?.map(|stored| stored.version))
        };

        let mut version = read_version().await?;
        for _ in 0..MAX_UPDATE_ATTEMPTS {
            if self.accepts_write(path, version.as_ref()).await? {
                return Ok(true);
            }

            // A rejection proves nothing if another sidecar has written the object in between.
            let current = read_version().await?;
            if current == version {
                return Ok(false);
            }
            version = current;
        }

        let message =
            "cannot verify conditional writes: other sidecars are probing the bucket concurrently";
        Err(BackendError::not_applied(
            ErrorCategory::Unavailable,
            message,
        ))
    }

    /// Returns whether deleting records is safe: the server deletes only the expected version, and
    /// rejects a write that expects a deleted version.
    pub(super) async fn can_delete(&self) -> Result<bool, BackendError> {
        let probe = || async {
            // This decides the form of the preconditions.
            self.ensure_conditional_writes().await?;

            let path = self.unique_probe_path();

            // Check the permission to delete first. Without it, the probe's object would be left
            // behind.
            self.delete_object(&path, None).await?;
            let version = self.put_object(&path, b"{}".into(), None).await?;

            // A deletion with a wrong version must fail, one with the right version must succeed,
            // and a write that expects the deleted version must fail.
            let checks = async {
                Ok(!self
                    .delete_object(&path, Some(&nonexistent_version()))
                    .await?
                    && self.delete_object(&path, version.as_ref()).await?
                    && !self.accepts_write(&path, version.as_ref()).await?)
            };
            let result: Result<bool, BackendError> = checks.await;

            self.delete_object(&path, None).await?;
            result
        };

        let probe_if_permitted = || async {
            match probe().await {
                Err(error) if error.category() == ErrorCategory::Config => Ok(false),
                result => result,
            }
        };

        // Only S3 qualifies. On Azure, `object_store` deletes in batch requests, whose parts cannot
        // carry a precondition. Google Cloud Storage rejects the probe's rapid changes to one
        // object.
        let (scheme, _) = self.client.scheme_and_bucket();
        Ok(scheme == "s3" && *self.can_delete.get_or_try_init(probe_if_permitted).await?)
    }

    /// Writes a placeholder object on condition of `version`, and returns whether the server
    /// accepted it.
    async fn accepts_write(
        &self,
        path: &Path,
        version: Option<&RecordVersion>,
    ) -> Result<bool, BackendError> {
        Ok(self
            .put_object(path, b"{}".into(), version)
            .await?
            .is_some())
    }
}

fn ignored_precondition_error() -> BackendError {
    let message = "the object store ignores write preconditions (If-Match, If-None-Match), so a \
                   key could have two holders: use a server that supports conditional writes";
    BackendError::not_applied(ErrorCategory::Unsafe, message)
        .with_reason(status_reasons::VERSION_UNSUPPORTED)
}

/// Returns a version that no object has.
fn nonexistent_version() -> RecordVersion {
    super::record_version(Some(format!("\"{:032}\"", 1)), Some("1".to_owned()))
}
