//! Acquires and releases holds, and batches the requests that wait for the same connection.
//!
//! At most one batch each of first acquires, of polls and of releases is in flight. Requests that
//! arrive in the meantime form the next batch. The number of statements and commits therefore
//! depends on the speed of the server, not on the number of callers, and no renewal or release
//! waits behind a long line of polls.
//!
//! The wait for the previous batch can double a call's latency, which limits bursts to a distant
//! server. Overlapping batches would avoid that. But the server runs them in turn, so each would
//! add a slow commit, or a wait for a locked row, to the calls behind it.

use pawl_lock::{
    BackendError, Ttl,
    backend::{
        AbandonRequest, AcquireRequest, AcquireResponse, CallOutcome, ReleaseRequest,
        ReleaseResponse,
    },
    lease::LockMode,
};
use tokio::sync::Semaphore;

use super::{
    calls::{BatchResult, TimedAcquire},
    context::BackendContext,
    dialer::{PostgresDialer, SessionManager},
};
use crate::{batcher::Batcher, connection::manager::CallResult};

/// The maximum number of keys in a batch, chosen so that the response fits into the server's 8 KiB
/// send buffer. The server would start sending a longer response before it commits, so a sidecar
/// that stopped reading would keep the keys' rows locked.
const MAX_BATCH_SIZE: usize = 64;
/// The maximum number of acquires in flight that a batch could not handle. Each may wait for a
/// locked row, and meanwhile blocks the connection.
const MAX_LONE_ACQUIRES: usize = 2;

/// Acquires and releases holds over the main connection.
pub(super) struct HoldClient {
    manager: SessionManager,
    acquires: Batcher<TimedAcquire, BatchResult<AcquireResponse>>,
    polls: Batcher<TimedAcquire, BatchResult<AcquireResponse>>,
    lone_acquires: Semaphore,
    releases: Batcher<ReleaseRequest, BatchResult<ReleaseResponse>>,
}

impl HoldClient {
    pub(super) fn new(manager: SessionManager) -> Self {
        Self {
            manager,
            acquires: Batcher::serial(MAX_BATCH_SIZE),
            polls: Batcher::serial(MAX_BATCH_SIZE),
            lone_acquires: Semaphore::new(MAX_LONE_ACQUIRES),
            releases: Batcher::serial(MAX_BATCH_SIZE),
        }
    }

    /// Sends an acquire, and makes sure that its queue entry or reusable hold gets its hints.
    pub(super) async fn acquire(
        &self,
        request: &AcquireRequest,
    ) -> Result<AcquireResponse, BackendError> {
        let PostgresDialer {
            context, listener, ..
        } = self.manager.dialer();
        self.manager.record_ttl(request.ttl.as_duration());
        let attempt = TimedAcquire::new(request, context.now());

        // Most callers that are willing to wait find the key free, so a first request does not
        // listen just because it may queue.
        let needs_hints = request.may_reuse || attempt.is_poll();
        let _listening = needs_hints.then(|| listener.activate(request));
        let was_listening = listener.is_active();

        let response = self.acquire_once(&attempt).await?;
        if request.queue_entry.is_none() || matches!(response, AcquireResponse::Granted(_)) {
            return Ok(response);
        }

        let has_listened = was_listening && listener.is_active();
        let _queued = listener.activate(request);
        if has_listened {
            return Ok(response);
        }

        // The key may have been released before the connection listened, so ask again. Even if that
        // fails, the first request has left a queue entry.
        let repeated = Box::pin(self.acquire_once(&attempt)).await;
        repeated.map_err(|error| error.with_outcome(CallOutcome::Unknown))
    }

    async fn acquire_once(&self, attempt: &TimedAcquire) -> Result<AcquireResponse, BackendError> {
        let context = &self.manager.dialer().context;

        let batcher = if attempt.is_poll() {
            &self.polls
        } else {
            &self.acquires
        };

        let result = loop {
            let manager = self.manager.clone();
            let send = move |attempts: Vec<_>| async move {
                send_acquire_batch(&manager, &attempts).await
            };

            match batcher.submit(attempt.clone(), send).await {
                Some(BatchResult::Done(result)) => break result,
                Some(BatchResult::NotReached) => {}
                Some(BatchResult::SendAlone) | None => {
                    // Without a permit, the next batch tries again. Most rows are locked only
                    // briefly.
                    if let Ok(_permit) = self.lone_acquires.try_acquire() {
                        break send_acquire(&self.manager, attempt).await;
                    }
                }
            }
        };
        context.resolve_acquire(&attempt.request, result)
    }

    /// Releases a hold, and then runs the follow-up acquire if the request has one. An acquire of
    /// the same key is normally part of the same statement.
    pub(super) async fn release(
        &self,
        request: &ReleaseRequest,
    ) -> Result<ReleaseResponse, BackendError> {
        let PostgresDialer {
            context, listener, ..
        } = self.manager.dialer();
        let _listening = request.next.as_ref().map(|next| listener.activate(next));

        // Try a release with a tombstone first, then a batch, and then an individual call. `result`
        // stays `None` until one of them has handled the request.
        let mut result = None;
        let frees_key = request.remaining_min_hold.is_zero();
        if frees_key {
            result = self.release_with_tombstone(request).await;
        }

        let can_batch = frees_key && request.mode == LockMode::Exclusive && request.next.is_none();
        if result.is_none() && can_batch {
            let manager = self.manager.clone();
            let send = move |requests: Vec<_>| async move {
                send_release_batch(&manager, &requests).await
            };
            if let Some(BatchResult::Done(done)) = self.releases.submit(request.clone(), send).await
            {
                result = Some(done);
            }
        }

        let ReleaseResponse { was_owner, next } = match result {
            Some(result) => result?,
            None => send_release(&self.manager, request).await?,
        };
        context.own_holds.record_release(request.hold);

        let next = match (&request.next, next) {
            (Some(request), Some(response)) => {
                Some(context.resolve_acquire(request, Ok(response))?)
            }
            (Some(request), None) => Some(Box::pin(self.acquire(request)).await?),
            (None, _) => None,
        };
        Ok(ReleaseResponse { was_owner, next })
    }

    /// Releases a hold by abandoning it, if a duplicate of its acquire may still reach the server.
    /// Returns `None` if there is no such duplicate, so that a normal release is enough.
    async fn release_with_tombstone(
        &self,
        request: &ReleaseRequest,
    ) -> Option<Result<ReleaseResponse, BackendError>> {
        let context = &self.manager.dialer().context;
        let not_after = context.duplicate_acquires.lock().remove(&request.hold)?;

        let abandon_request = AbandonRequest {
            key: request.key.clone(),
            hold: request.hold,
            mode: request.mode,
            ttl: Ttl::nearest(not_after.saturating_since(context.now())),
        };

        // Abandoning does not report whether the hold was still valid, but the last renewal
        // confirmed it.
        let to_response = |()| ReleaseResponse {
            was_owner: true,
            next: None,
        };
        Some(
            Box::pin(self.abandon(&abandon_request))
                .await
                .map(to_response),
        )
    }

    pub(super) async fn abandon(&self, request: &AbandonRequest) -> Result<(), BackendError> {
        self.manager
            .call(|connection| async move { connection.abandon(request).await })
            .await?;
        self.manager
            .dialer()
            .context
            .own_holds
            .record_release(request.hold);
        Ok(())
    }
}

impl BackendContext {
    /// Returns the response of a call. If the call was sent twice, records that a duplicate of each
    /// attempt may still reach the server.
    fn record_duplicates<T>(&self, result: CallResult<T>, attempts: &[TimedAcquire]) -> T {
        if result.is_repeated {
            let duplicates = attempts
                .iter()
                .map(|attempt| (attempt.request.hold, attempt.not_after));
            self.duplicate_acquires.lock().extend(duplicates);
        }
        result.response
    }

    /// Records a grant, and accounts for a duplicate of the acquire that may still be granted.
    ///
    /// While there is such a duplicate, only two results are reliable: a grant, and a refusal that
    /// queued the attempt, because a queued attempt ends in a release or an abandon anyway. Any
    /// other result becomes an error with an unknown outcome.
    fn resolve_acquire(
        &self,
        request: &AcquireRequest,
        result: Result<AcquireResponse, BackendError>,
    ) -> Result<AcquireResponse, BackendError> {
        match result {
            Ok(AcquireResponse::Granted(_)) => self.own_holds.record_grant(request, self.now()),
            _ if !self.duplicate_acquires.lock().contains_key(&request.hold) => {}
            Ok(AcquireResponse::Busy(_)) if request.queue_entry.is_some() => {}
            Ok(AcquireResponse::Busy(_)) => return Err(BackendError::timeout()),
            Err(error) => return Err(error.with_outcome(CallOutcome::Unknown)),
        }
        result
    }
}

async fn send_acquire(
    manager: &SessionManager,
    attempt: &TimedAcquire,
) -> Result<AcquireResponse, BackendError> {
    let call = manager.call(|connection| async move { connection.acquire(attempt).await });
    let attempts = std::slice::from_ref(attempt);
    Ok(manager
        .dialer()
        .context
        .record_duplicates(call.await?, attempts))
}

async fn send_acquire_batch(
    manager: &SessionManager,
    attempts: &[TimedAcquire],
) -> Vec<BatchResult<AcquireResponse>> {
    if let [attempt] = attempts {
        return vec![BatchResult::Done(send_acquire(manager, attempt).await)];
    }

    let call = manager.call(|connection| async move { connection.acquire_batch(attempts).await });
    let context = &manager.dialer().context;
    let responses = call
        .await
        .map(|result| context.record_duplicates(result, attempts));
    responses.unwrap_or_else(|error| split_batch_error(&error, attempts.len()))
}

async fn send_release(
    manager: &SessionManager,
    request: &ReleaseRequest,
) -> Result<ReleaseResponse, BackendError> {
    let context = &manager.dialer().context;
    let next = request
        .next
        .as_ref()
        .filter(|next| next.key == request.key)
        .map(|next| TimedAcquire::new(next, context.now()));
    let attempt = next.as_ref();

    let call = manager.call(|connection| async move { connection.release(request, attempt).await });
    Ok(context.record_duplicates(call.await?, next.as_slice()))
}

async fn send_release_batch(
    manager: &SessionManager,
    requests: &[ReleaseRequest],
) -> Vec<BatchResult<ReleaseResponse>> {
    if let [request] = requests {
        return vec![BatchResult::Done(send_release(manager, request).await)];
    }

    let call = manager.call(|connection| async move { connection.release_batch(requests).await });
    match call.await {
        Ok(result) => result.response,
        Err(error) => split_batch_error(&error, requests.len()),
    }
}

/// Returns a result for each request of a batch that has failed.
///
/// An error for one key rolls back the whole batch, so every request is then retried. An error with
/// an unknown outcome is returned for every request.
fn split_batch_error<T>(error: &BackendError, request_count: usize) -> Vec<BatchResult<T>> {
    let result = |_| match error.outcome() {
        CallOutcome::NotApplied => BatchResult::SendAlone,
        CallOutcome::Unknown => BatchResult::Done(Err(error.clone())),
    };
    (0..request_count).map(result).collect()
}
