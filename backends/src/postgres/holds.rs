//! Acquires and releases holds, and batches the requests that wait for the same connection.
//!
//! At most one batch of acquires and one batch of releases is in flight. Requests that arrive in
//! the meantime form the next batch. The number of statements and commits therefore depends on the
//! speed of the server, not on the number of callers.
//!
//! Only uncontended keys are handled in a batch. Requests for other keys are sent individually.

use pawl_lock::{
    BackendError, Ttl,
    backend::{
        AbandonRequest, AcquireRequest, AcquireResponse, CallOutcome, ReleaseRequest,
        ReleaseResponse,
    },
    lease::LockMode,
};

use super::{calls::Timed, common::Common, open::Link};
use crate::{batcher::Batcher, connection::manager::CallResult};

/// The maximum number of keys in a batch, chosen so that the response fits into the server's 8 KiB
/// send buffer. The server would start sending a longer response before it commits, so a sidecar
/// that stopped reading would keep the keys' rows locked.
const MAX_JOINED: usize = 64;

/// The result of one request in a batch, or `None` if the request must be sent individually.
type Joined<T> = Option<Result<T, BackendError>>;

/// Acquires and releases holds over one connection.
pub(super) struct Holds {
    pub(super) link: Link,
    acquires: Batcher<Timed, Joined<AcquireResponse>>,
    releases: Batcher<ReleaseRequest, Joined<ReleaseResponse>>,
}

impl Holds {
    pub(super) fn new(link: Link) -> Self {
        Self {
            link,
            acquires: Batcher::in_turns(MAX_JOINED),
            releases: Batcher::in_turns(MAX_JOINED),
        }
    }

    pub(super) async fn acquire(
        &self,
        request: &AcquireRequest,
    ) -> Result<AcquireResponse, BackendError> {
        let common = &self.link.dial().common;
        self.link.note(request.ttl.as_duration());
        let attempt = Timed::new(request, common.now());

        let mut batched = None;
        if attempt.is_first_exclusive() {
            let link = self.link.clone();
            let send = move |attempts: Vec<_>| async move { acquire_all(&link, &attempts).await };
            batched = self.acquires.submit(attempt.clone(), send).await.flatten();
        }

        let result = match batched {
            Some(result) => result,
            None => acquire(&self.link, &attempt).await,
        };
        common.settle(request, result)
    }

    /// Releases a hold, and then runs the follow-up acquire if the request has one. An acquire of
    /// the same key is normally part of the same statement.
    pub(super) async fn release(
        &self,
        request: &ReleaseRequest,
    ) -> Result<ReleaseResponse, BackendError> {
        let common = &self.link.dial().common;

        let mut batched = None;
        let frees_key = request.remaining_min_hold.is_zero();
        if frees_key {
            batched = self.release_for_good(request).await;
        }

        let can_batch = frees_key && request.mode == LockMode::Exclusive && request.next.is_none();
        if batched.is_none() && can_batch {
            let link = self.link.clone();
            let send = move |requests: Vec<_>| async move { release_all(&link, &requests).await };
            batched = self.releases.submit(request.clone(), send).await.flatten();
        }

        let ReleaseResponse { was_owner, next } = match batched {
            Some(result) => result?,
            None => release(&self.link, request).await?,
        };
        common.held.released(request.hold);

        let next = match (&request.next, next) {
            (Some(request), Some(response)) => Some(common.settle(request, Ok(response))?),
            (Some(request), None) => Some(Box::pin(self.acquire(request)).await?),
            (None, _) => None,
        };
        Ok(ReleaseResponse { was_owner, next })
    }

    /// Releases a hold by abandoning it, if a duplicate of its acquire may still reach the server.
    /// Returns `None` if there is no such duplicate, so that a normal release is enough.
    async fn release_for_good(&self, request: &ReleaseRequest) -> Joined<ReleaseResponse> {
        let common = &self.link.dial().common;
        let not_after = common.repeated.lock().remove(&request.hold)?;

        let abandon_request = AbandonRequest {
            key: request.key.clone(),
            hold: request.hold,
            mode: request.mode,
            ttl: Ttl::nearest(not_after.saturating_since(common.now())),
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
        self.link
            .call(|connection| async move { connection.abandon(request).await })
            .await?;
        self.link.dial().common.held.released(request.hold);
        Ok(())
    }
}

impl Common {
    /// Returns the response of a call. If the call was sent twice, records that a duplicate of each
    /// attempt may still reach the server.
    fn note_repeated<T>(&self, result: CallResult<T>, attempts: &[Timed]) -> T {
        if result.is_repeated {
            let duplicates = attempts
                .iter()
                .map(|attempt| (attempt.request.hold, attempt.not_after));
            self.repeated.lock().extend(duplicates);
        }
        result.response
    }

    /// Records a grant, and accounts for a duplicate of the acquire that may still be granted.
    ///
    /// While there is such a duplicate, only two results are reliable: a grant, and a queue entry,
    /// which is eventually abandoned anyway. Any other result becomes an error with an unknown
    /// outcome.
    fn settle(
        &self,
        request: &AcquireRequest,
        result: Result<AcquireResponse, BackendError>,
    ) -> Result<AcquireResponse, BackendError> {
        match result {
            Ok(AcquireResponse::Granted(_)) => self.held.granted(request, self.now()),
            _ if !self.repeated.lock().contains_key(&request.hold) => {}
            Ok(AcquireResponse::Busy(_)) if request.queue_entry.is_some() => {}
            Ok(AcquireResponse::Busy(_)) => return Err(BackendError::timeout()),
            Err(error) => return Err(error.with_outcome(CallOutcome::Unknown)),
        }
        result
    }
}

async fn acquire(link: &Link, attempt: &Timed) -> Result<AcquireResponse, BackendError> {
    let call = link.call(|connection| async move { connection.acquire(attempt).await });
    let attempts = std::slice::from_ref(attempt);
    Ok(link.dial().common.note_repeated(call.await?, attempts))
}

async fn acquire_all(link: &Link, attempts: &[Timed]) -> Vec<Joined<AcquireResponse>> {
    if let [attempt] = attempts {
        return vec![Some(acquire(link, attempt).await)];
    }

    let call = link.call(|connection| async move { connection.acquire_all(attempts).await });
    let common = &link.dial().common;
    let responses = call
        .await
        .map(|result| common.note_repeated(result, attempts));
    each(responses, attempts.len(), |response| response)
}

async fn release(link: &Link, request: &ReleaseRequest) -> Result<ReleaseResponse, BackendError> {
    let common = &link.dial().common;
    let next = request
        .next
        .as_ref()
        .filter(|next| next.key == request.key)
        .map(|next| Timed::new(next, common.now()));
    let attempt = next.as_ref();

    let call = link.call(|connection| async move { connection.release(request, attempt).await });
    Ok(common.note_repeated(call.await?, next.as_slice()))
}

async fn release_all(link: &Link, requests: &[ReleaseRequest]) -> Vec<Joined<ReleaseResponse>> {
    if let [request] = requests {
        return vec![Some(release(link, request).await)];
    }

    let call = link.call(|connection| async move { connection.release_all(requests).await });
    let to_response = |was_owner| ReleaseResponse {
        was_owner,
        next: None,
    };

    each(
        call.await.map(|result| result.response),
        requests.len(),
        to_response,
    )
}

/// Splits the result of a batch into one result for each request.
///
/// An error for one key rolls back the whole batch. In that case no results are returned, so that
/// every request is retried individually.
fn each<A, T>(
    responses: Result<Vec<Option<A>>, BackendError>,
    request_count: usize,
    convert: impl Fn(A) -> T,
) -> Vec<Joined<T>> {
    match responses {
        Ok(responses) => responses
            .into_iter()
            .map(|response| response.map(&convert).map(Ok))
            .collect(),
        Err(error) if error.outcome() == CallOutcome::NotApplied => Vec::new(),
        Err(error) => (0..request_count)
            .map(|_| Some(Err(error.clone())))
            .collect(),
    }
}
