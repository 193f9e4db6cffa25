//! Tries whether the server checks the conditions of writes and deletions. Some clones of S3 ignore them and answer "done".

use object_store::path::Path;
use pawl_crds::conditions::reasons;
use pawl_lock::{
    BackendError,
    backend::{ErrorCategory, Finding},
    record::RecordVersion,
};

use super::BucketStore;

impl BucketStore {
    pub(super) async fn findings(&self) -> Result<Vec<Finding>, BackendError> {
        self.must_be_safe().await?;
        let message = "the objects of unused keys stay in the bucket, because the sidecar may not delete them, or because the \
                       server does not compare versions at a deletion or after one: use a bounded set of keys, and let a lifecycle \
                       rule expire the objects heartbeat.* after a day";
        let finding = Finding {
            reason: reasons::SWEEP_FORBIDDEN,
            is_fatal: false,
            message: message.to_owned(),
        };
        // Locks work without the answer, so the next check asks again after an error.
        Ok(if self.can_delete().await.unwrap_or(true) {
            Vec::new()
        } else {
            vec![finding]
        })
    }

    /// An error unless the server refuses to create an object twice, and to write on another version.
    pub(super) async fn must_be_safe(&self) -> Result<(), BackendError> {
        let probe = || async {
            let path = self.folder.clone().join("probe");
            let creates_twice =
                self.accepts(&path, None).await? && self.accepts(&path, None).await?;
            if !creates_twice && !self.accepts(&path, Some(&stale())).await? {
                return self.must_accept_updates(&path).await;
            }
            let message = "the bucket's server accepts a write whose condition (If-Match, If-None-Match) does not hold, so a key \
                           could have two holders: use a server with conditional writes";
            Err(BackendError::not_applied(ErrorCategory::Unsafe, message)
                .with_reason(reasons::VERSION_UNSUPPORTED))
        };
        self.is_safe.get_or_try_init(probe).await.copied()
    }

    /// An error if a clone of S3 refuses the right version too. No lock could be released there.
    async fn must_accept_updates(&self, path: &Path) -> Result<(), BackendError> {
        if self.client.config.endpoint.is_none() {
            return Ok(());
        }
        let version =
            || async { Ok::<_, BackendError>(self.get(path).await?.map(|stored| stored.version)) };
        let known = version().await?;
        // Another sidecar may have written in between.
        if self.accepts(path, known.as_ref()).await? || version().await? != known {
            return Ok(());
        }
        let message = "the bucket's server refuses a write whose condition (If-Match) holds: use a server with conditional writes";
        Err(BackendError::not_applied(ErrorCategory::Config, message)
            .with_reason(reasons::VERSION_UNSUPPORTED))
    }

    /// Whether the server deletes no other version than the one that is named, and refuses a write on a deleted one.
    pub(super) async fn can_delete(&self) -> Result<bool, BackendError> {
        let probe = || async {
            let path = self
                .folder
                .clone()
                .join(format!("probe.{:x}", rand::random::<u64>()));
            // Without the permission the object would stay.
            self.remove(&path, None).await?;
            let version = self.put(&path, b"{}".into(), None).await?;
            let tried = async {
                Ok(!self.remove(&path, Some(&stale())).await?
                    && self.remove(&path, version.as_ref()).await?
                    && !self.accepts(&path, version.as_ref()).await?)
            };
            let tried: Result<bool, BackendError> = tried.await;
            self.remove(&path, None).await?;
            tried
        };
        let verdict = || async {
            match probe().await {
                Err(error) if error.category() == ErrorCategory::Config => Ok(false),
                verdict => verdict,
            }
        };
        // `object_store` deletes Azure's objects in batches, whose parts get no condition. Google refuses so many changes of one object.
        Ok(self.client.bucket().0 == "s3" && *self.can_delete.get_or_try_init(verdict).await?)
    }

    async fn accepts(
        &self,
        path: &Path,
        version: Option<&RecordVersion>,
    ) -> Result<bool, BackendError> {
        Ok(self.put(path, b"{}".into(), version).await?.is_some())
    }
}

/// A version that no object has.
fn stale() -> RecordVersion {
    super::version(Some(format!("\"{:032}\"", 1)), Some("1".to_owned()))
}
