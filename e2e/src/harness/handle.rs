//! A handle to a backend under test.

use std::{sync::Arc, time::Duration};

use pawl_fixtures::wait::HANG_TIMEOUT;
use pawl_lock::{
    Backend, BackendError, BackendToken, Key,
    backend::{
        AbandonResponse, AcquireRequest, AcquireResponse, BackendEvent, BackendProfile, BusyInfo,
        ErrorCategory, HoldGrant, KeyInspection, ReleaseRequest, ReleaseResponse, RenewResponse,
    },
};
use tokio::{task::JoinSet, time::timeout};

use super::{
    TIMEOUT, abandon_request, events::EventRecorder, release_request, renew_request, wait_for,
};

/// A backend together with its background task and its events. In a test, each handle plays the
/// part of one sidecar.
///
/// The methods that send calls come in three kinds, and all of them panic if they do not get what
/// they expect:
///
/// * [`acquire`](Self::acquire), [`renew`](Self::renew) and the like send one call and return its
///   response.
/// * The `expect_*` methods send one call and also assert what its result is.
/// * The `*_until_*` methods and [`acquire_when_free`](Self::acquire_when_free) repeat a call.
///
/// Dropping the handle stops the background task and releases nothing, as if the sidecar had
/// crashed.
pub struct BackendHandle {
    /// The backend itself, for calls that have no helper and for tests that examine a call's error.
    pub backend: Arc<dyn Backend>,
    recorder: Arc<EventRecorder>,
    background_task: JoinSet<()>,
    resend_after: Duration,
}

impl BackendHandle {
    /// Wraps a backend without starting its background task, so no events arrive.
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        Self {
            backend,
            recorder: Arc::default(),
            background_task: JoinSet::new(),
            resend_after: HANG_TIMEOUT,
        }
    }

    /// Wraps a backend and starts its background task.
    pub fn spawn(backend: Arc<dyn Backend>) -> Self {
        let mut handle = Self::new(backend);
        handle.start_background_task();
        handle
    }

    /// Makes [`acquire_until_granted`](Self::acquire_until_granted) and the `*_until_response`
    /// methods cancel and resend a call that has no response after `delay`. By default they keep
    /// waiting for the response.
    #[must_use]
    pub fn resending_after(mut self, delay: Duration) -> Self {
        self.resend_after = delay;
        self
    }

    /// Spawns [`Backend::run`] and records the events that it sends.
    pub fn start_background_task(&mut self) {
        let recorder = Arc::clone(&self.recorder);
        self.background_task
            .spawn(Arc::clone(&self.backend).run(recorder));
    }

    /// Aborts [`Backend::run`], as the engine does when it disconnects an idle backend.
    pub fn stop_background_task(&mut self) {
        self.background_task.abort_all();
    }

    /// Returns the backend's constant properties.
    pub fn profile(&self) -> BackendProfile {
        self.backend.profile()
    }
}

/// Single calls.
impl BackendHandle {
    /// Sends an acquire, which may be granted or find the key busy.
    pub async fn acquire(&self, attempt: &AcquireRequest) -> AcquireResponse {
        let call = async {
            match self.backend.acquire(attempt).await {
                // Postgres refuses an attempt with a short ttl if the machine has stalled.
                Err(error) if error.to_string().contains("arrived too late") => {
                    self.backend.acquire(attempt).await
                }
                result => result,
            }
        };
        expect_response("acquire", call).await
    }

    /// Renews the hold of `attempt`.
    pub async fn renew(&self, attempt: &AcquireRequest, token: BackendToken) -> RenewResponse {
        expect_response("renew", self.backend.renew(&renew_request(attempt, token))).await
    }

    /// Releases the hold of `attempt`, whether or not it is still held.
    pub async fn release(&self, attempt: &AcquireRequest, token: BackendToken) -> ReleaseResponse {
        self.send_release(&release_request(attempt, token)).await
    }

    /// Releases the hold of `attempt`, and acquires for `next` in the same call.
    pub async fn release_with_next(
        &self,
        attempt: &AcquireRequest,
        token: BackendToken,
        next: AcquireRequest,
    ) -> ReleaseResponse {
        let request = ReleaseRequest {
            next: Some(next),
            ..release_request(attempt, token)
        };
        self.send_release(&request).await
    }

    async fn send_release(&self, request: &ReleaseRequest) -> ReleaseResponse {
        let response = expect_response("release", self.backend.release(request)).await;
        assert_eq!(response.next.is_some(), request.next.is_some());
        response
    }

    /// Abandons `attempt` once, which may not settle it.
    pub async fn abandon(&self, attempt: &AcquireRequest) -> AbandonResponse {
        expect_response("abandon", self.backend.abandon(&abandon_request(attempt))).await
    }

    /// Reads the holders of `key` and the number of its waiters.
    pub async fn inspect(&self, key: &Key) -> KeyInspection {
        expect_response("inspect", self.backend.inspect(key)).await
    }

    /// Sends an acquire and asserts that it is granted.
    pub async fn expect_granted(&self, attempt: &AcquireRequest) -> HoldGrant {
        match self.acquire(attempt).await {
            AcquireResponse::Granted(granted) => granted,
            AcquireResponse::Busy(busy) => {
                panic!("expected a grant of {}, got {busy:?}", attempt.key)
            }
        }
    }

    /// Sends an acquire and asserts that the key is busy.
    pub async fn expect_busy(&self, attempt: &AcquireRequest) -> BusyInfo {
        match self.acquire(attempt).await {
            AcquireResponse::Busy(busy) => busy,
            AcquireResponse::Granted(granted) => {
                panic!("expected {} to be busy, got {granted:?}", attempt.key)
            }
        }
    }

    /// Sends an acquire and returns whether the key is busy, for an assertion with a message of its
    /// own. An error counts as not busy.
    pub async fn is_busy(&self, attempt: &AcquireRequest) -> bool {
        let result = fail_if_hung("acquire", self.backend.acquire(attempt)).await;
        matches!(result, Ok(AcquireResponse::Busy(_)))
    }

    /// Sends an acquire and asserts that it fails.
    pub async fn expect_error(&self, attempt: &AcquireRequest) -> BackendError {
        fail_if_hung("acquire", self.backend.acquire(attempt))
            .await
            .expect_err("the acquire should fail")
    }

    /// Releases the hold of `attempt` and asserts that it was still held.
    pub async fn expect_released(&self, attempt: &AcquireRequest, token: BackendToken) {
        let released = self.release(attempt, token).await;
        assert!(released.was_owner, "{} was no longer held", attempt.key);
    }
}

/// Repeated calls.
impl BackendHandle {
    /// Repeats an acquire while the key is busy. An error fails the test.
    pub async fn acquire_when_free(&self, attempt: &AcquireRequest, within: Duration) -> HoldGrant {
        wait_for("the key to become free")
            .within(within)
            .until_ok(async || match self.acquire(attempt).await {
                AcquireResponse::Granted(granted) => Ok(granted),
                AcquireResponse::Busy(busy) => Err(busy),
            })
            .await
    }

    /// Repeats an acquire while the key is busy or the call fails.
    pub async fn acquire_until_granted(&self, attempt: &AcquireRequest) -> HoldGrant {
        wait_for("a grant")
            .until_ok(async || {
                match timeout(self.resend_after, self.backend.acquire(attempt)).await {
                    Ok(Ok(AcquireResponse::Granted(granted))) => Ok(granted),
                    other => Err(other),
                }
            })
            .await
    }

    /// Repeats an acquire while the call fails, for example because the backend has to reconnect.
    pub async fn acquire_until_response(&self, attempt: &AcquireRequest) -> AcquireResponse {
        self.retry_errors("an acquire to succeed", async || {
            self.backend.acquire(attempt).await
        })
        .await
    }

    /// Repeats a renewal while the call fails, for example because the backend has to reconnect.
    pub async fn renew_until_response(
        &self,
        attempt: &AcquireRequest,
        token: BackendToken,
    ) -> RenewResponse {
        let request = renew_request(attempt, token);
        self.retry_errors("a renewal to succeed", async || {
            self.backend.renew(&request).await
        })
        .await
    }

    async fn retry_errors<T>(
        &self,
        description: &str,
        call: impl AsyncFn() -> Result<T, BackendError>,
    ) -> T {
        wait_for(description)
            .until_ok(async || match timeout(self.resend_after, call()).await {
                Ok(result) => result.map_err(|error| format!("{error} ({error:?})")),
                Err(elapsed) => Err(elapsed.to_string()),
            })
            .await
    }

    /// Abandons `attempt` until it is settled, which may take as long as its ttl.
    ///
    /// Like a slot, this retries while the server is unavailable, for example during an election.
    /// Any other error fails the test.
    pub async fn abandon_until_settled(&self, attempt: &AcquireRequest) {
        let request = abandon_request(attempt);
        wait_for("the attempt to be settled")
            .within(attempt.ttl.as_duration() + TIMEOUT)
            .until(async || match self.backend.abandon(&request).await {
                Ok(response) => response == AbandonResponse::Settled,
                Err(error) => {
                    assert_eq!(error.category(), ErrorCategory::Unavailable, "{error}");
                    false
                }
            })
            .await;
    }
}

/// Events. They stay recorded until [`clear_events`](Self::clear_events) is called.
impl BackendHandle {
    /// Returns the recorded events, oldest first.
    pub fn events(&self) -> Vec<BackendEvent> {
        self.recorder.events()
    }

    /// Discards the recorded events.
    pub fn clear_events(&self) {
        self.recorder.clear();
    }

    /// Returns whether a matching event is already recorded or arrives in time.
    pub async fn receives_event(
        &self,
        within: Duration,
        matches: impl Fn(&BackendEvent) -> bool,
    ) -> bool {
        self.recorder.receives(within, matches).await
    }

    /// Asserts that a matching event is already recorded or arrives within [`TIMEOUT`].
    pub async fn expect_event(&self, matches: impl Fn(&BackendEvent) -> bool) {
        let is_received = self.receives_event(TIMEOUT, matches).await;
        assert!(
            is_received,
            "the expected event is not among {:?}",
            self.events()
        );
    }
}

/// Awaits the backend call named `method`, and returns its response.
///
/// # Panics
/// If the call fails or hangs.
pub async fn expect_response<T>(
    method: &str,
    call: impl Future<Output = Result<T, BackendError>>,
) -> T {
    fail_if_hung(method, call)
        .await
        .unwrap_or_else(|error| panic!("{method} failed: {error} ({error:?})"))
}

async fn fail_if_hung<T>(method: &str, call: impl Future<Output = T>) -> T {
    timeout(HANG_TIMEOUT, call)
        .await
        .unwrap_or_else(|_| panic!("{method} got no response within {HANG_TIMEOUT:?}"))
}

/// Asserts that an acquire found the key busy.
#[track_caller]
pub fn assert_busy(response: AcquireResponse) {
    assert!(
        matches!(response, AcquireResponse::Busy(_)),
        "expected the key to be busy, got {response:?}"
    );
}

/// Asserts that a renewal extended the hold.
#[track_caller]
pub fn assert_extended(response: RenewResponse) {
    assert!(
        matches!(response, RenewResponse::Extended { .. }),
        "expected the hold to be extended, got {response:?}"
    );
}
