//! Keeps using the token of a cloud identity while its refresh fails.
//!
//! `object_store` refreshes a token in its last five minutes, and fails the request if that fails.
//! It does not reveal when a token expires, so the old one is used until the bucket rejects it.

use std::{fmt, sync::Arc, time::Duration};

use futures::{FutureExt as _, future::BoxFuture};
use object_store::{CredentialProvider, Error};
use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::{
    BackendError, Instant,
    backend::{ErrorCategory, status_reasons},
};
use tokio::time::timeout;

use super::transport;

/// How long a request that has an old token waits for a new one. It is less than a call's timeout.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// How long such a refresh may go on in all, over several requests.
const MAX_REFRESH_TIME: Duration = Duration::from_secs(10);
/// How long the old token is used after a failed refresh, before the next one is tried.
const REFRESH_PAUSE: Duration = Duration::from_secs(5);

type SharedProvider<T> = Arc<dyn CredentialProvider<Credential = T>>;
type PendingRefresh<T> = BoxFuture<'static, Option<Result<Arc<T>, Error>>>;

/// Tracks whether the refreshes of a bucket's token fail.
pub(super) struct TokenRefresh {
    clock: Clock,
    /// The last refresh, unless it has succeeded.
    failure: Mutex<Option<FailedRefresh>>,
}

struct FailedRefresh {
    error: BackendError,
    retry_at: Instant,
    /// Whether the bucket has rejected the old token.
    is_token_rejected: bool,
}

/// Provides the current token of `provider`, or else its previous one.
struct FallbackProvider<T> {
    provider: SharedProvider<T>,
    refresh: Arc<TokenRefresh>,
    last_token: Mutex<Option<Arc<T>>>,
    /// The refresh that has outlasted a request's wait. The next request continues it, or a slow
    /// service could never deliver a token.
    pending: tokio::sync::Mutex<Option<PendingRefresh<T>>>,
}

impl TokenRefresh {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            failure: Mutex::new(None),
        }
    }

    /// Makes `provider` fall back to its previous token.
    pub(super) fn with_fallback<T: Send + Sync + 'static>(
        self: &Arc<Self>,
        provider: &SharedProvider<T>,
    ) -> SharedProvider<T> {
        Arc::new(FallbackProvider {
            provider: Arc::clone(provider),
            refresh: Arc::clone(self),
            last_token: Mutex::new(None),
            pending: tokio::sync::Mutex::new(None),
        })
    }

    /// If `error` is the rejection of a token that could not be refreshed, stops using that token
    /// and returns why the refresh has failed. Returns any other error unchanged.
    pub(super) fn explain(&self, error: BackendError) -> BackendError {
        match &mut *self.failure.lock() {
            Some(failure) if error.reason() == Some(status_reasons::AUTH_FAILED) => {
                failure.is_token_rejected = true;
                failure.error.clone().with_outcome(error.outcome())
            }
            _ => error,
        }
    }

    /// Records a failed refresh. `error` is `None` if it got no response or an invalid one.
    fn record_failure(&self, error: Option<BackendError>) {
        let error = error.unwrap_or_else(|| {
            let message = "the pod's identity provider did not refresh its token in time";
            BackendError::not_applied(ErrorCategory::Unavailable, message)
        });
        tracing::debug!(%error, "failed to refresh the cloud token");

        let mut failure = self.failure.lock();
        *failure = Some(FailedRefresh {
            error,
            retry_at: self.clock.now().saturating_add(REFRESH_PAUSE),
            is_token_rejected: failure.as_ref().is_some_and(|it| it.is_token_rejected),
        });
    }
}

impl<T: Send + Sync + 'static> FallbackProvider<T> {
    /// Starts or continues a refresh. Returns `None` if it has timed out. Cancel safe.
    async fn continue_refresh(&self) -> Option<Result<Arc<T>, Error>> {
        let start = || {
            let provider = Arc::clone(&self.provider);
            let refresh = async move { provider.get_credential().await };
            timeout(MAX_REFRESH_TIME, refresh).map(Result::ok).boxed()
        };

        let mut pending = self.pending.lock().await;
        let result = pending.get_or_insert_with(start).await;
        *pending = None;
        result
    }

    fn record(&self, result: Result<Arc<T>, Error>) -> Result<Arc<T>, Error> {
        match &result {
            Ok(token) => {
                *self.last_token.lock() = Some(Arc::clone(token));
                *self.refresh.failure.lock() = None;
            }
            Err(error) => self.refresh.record_failure(transport::find_error(error)),
        }
        result
    }
}

#[async_trait::async_trait]
impl<T: Send + Sync + 'static> CredentialProvider for FallbackProvider<T> {
    type Credential = T;

    async fn get_credential(&self) -> Result<Arc<T>, Error> {
        let mut old_token = self.last_token.lock().clone();
        let mut is_paused = false;
        if let Some(failure) = &*self.refresh.failure.lock() {
            old_token.take_if(|_| failure.is_token_rejected);
            is_paused = self.refresh.clock.now() < failure.retry_at;
        }

        let Some(old_token) = old_token else {
            // A pending refresh has locked the provider's cache.
            *self.pending.lock().await = None;
            return self.record(self.provider.get_credential().await);
        };
        if is_paused {
            return Ok(old_token);
        }

        let Ok(Some(result)) = timeout(REFRESH_TIMEOUT, self.continue_refresh()).await else {
            self.refresh.record_failure(None);
            return Ok(old_token);
        };
        Ok(self.record(result).unwrap_or(old_token))
    }
}

impl<T> fmt::Debug for FallbackProvider<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FallbackProvider")
    }
}
