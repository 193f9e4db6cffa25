//! Acquires and releases: those that wait for the same connection are one statement.
//!
//! One call of each kind is under way. The requests that arrive meanwhile are sent together after it. So the number of statements and
//! commits follows from the speed of the server, not from the number of callers.
//!
//! A joint call treats only keys that concern nobody else. The others are requested alone.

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

/// The maximum number of keys in a statement. The answer fits into the server's buffer of 8 KiB. A longer one would be sent before the
/// commit, and a sidecar that does not read would keep the keys' rows locked.
const MAX_JOINED: usize = 64;

/// The answer of a joint call to one of its requests; `None` if that must be made alone.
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
        let mut joined = None;
        if attempt.is_first_exclusive() {
            let link = self.link.clone();
            let send = move |attempts: Vec<_>| async move { acquire_all(&link, &attempts).await };
            joined = self.acquires.submit(attempt.clone(), send).await.flatten();
        }
        let acquired = match joined {
            Some(acquired) => acquired,
            None => acquire(&self.link, &attempt).await,
        };
        common.settle(request, acquired)
    }

    /// Releases a hold, and makes the next attempt: in the same step if it is for the same key.
    pub(super) async fn release(
        &self,
        request: &ReleaseRequest,
    ) -> Result<ReleaseResponse, BackendError> {
        let common = &self.link.dial().common;
        let (mut joined, is_freed) = (None, request.remaining_min_hold.is_zero());
        if is_freed {
            joined = self.release_for_good(request).await;
        }
        let is_plain = is_freed && request.mode == LockMode::Exclusive && request.next.is_none();
        if joined.is_none() && is_plain {
            let link = self.link.clone();
            let send = move |requests: Vec<_>| async move { release_all(&link, &requests).await };
            joined = self.releases.submit(request.clone(), send).await.flatten();
        }
        let ReleaseResponse { was_owner, next } = match joined {
            Some(released) => released?,
            None => release(&self.link, request).await?,
        };
        common.held.released(request.hold);
        let next = match (&request.next, next) {
            (Some(request), Some(acquired)) => Some(common.settle(request, Ok(acquired))?),
            (Some(request), None) => Some(Box::pin(self.acquire(request)).await?),
            (None, _) => None,
        };
        Ok(ReleaseResponse { was_owner, next })
    }

    /// Abandons a hold whose first acquire may still arrive.
    async fn release_for_good(&self, request: &ReleaseRequest) -> Joined<ReleaseResponse> {
        let common = &self.link.dial().common;
        let until = common.repeated.lock().remove(&request.hold)?;
        let abandonment = AbandonRequest {
            key: request.key.clone(),
            hold: request.hold,
            mode: request.mode,
            ttl: Ttl::nearest(until.saturating_since(common.now())),
        };
        // An abandonment does not report the owner, but the last renewal confirmed the hold.
        let released = |()| ReleaseResponse {
            was_owner: true,
            next: None,
        };
        Some(Box::pin(self.abandon(&abandonment)).await.map(released))
    }

    pub(super) async fn abandon(&self, request: &AbandonRequest) -> Result<(), BackendError> {
        let abandoned = self
            .link
            .call(|connection| async move { connection.abandon(request).await });
        abandoned.await?;
        self.link.dial().common.held.released(request.hold);
        Ok(())
    }
}

impl Common {
    /// Takes an answer, and notes the attempts if their first call may still arrive.
    fn note_repeated<T>(&self, asked: CallResult<T>, attempts: &[Timed]) -> T {
        if asked.is_repeated {
            let late = attempts
                .iter()
                .map(|attempt| (attempt.request.hold, attempt.not_after));
            self.repeated.lock().extend(late);
        }
        asked.response
    }

    /// Notes a grant. While an earlier call of the attempt may still be granted, only a grant is certain, and a place in the queue,
    /// which is abandoned in any case.
    fn settle(
        &self,
        request: &AcquireRequest,
        acquired: Result<AcquireResponse, BackendError>,
    ) -> Result<AcquireResponse, BackendError> {
        match acquired {
            Ok(AcquireResponse::Granted(_)) => self.held.granted(request, self.now()),
            _ if !self.repeated.lock().contains_key(&request.hold) => {}
            Ok(AcquireResponse::Busy(_)) if request.queue_entry.is_some() => {}
            Ok(AcquireResponse::Busy(_)) => return Err(BackendError::timeout()),
            Err(error) => return Err(error.with_outcome(CallOutcome::Unknown)),
        }
        acquired
    }
}

async fn acquire(link: &Link, attempt: &Timed) -> Result<AcquireResponse, BackendError> {
    let asked = link.call(|connection| async move { connection.acquire(attempt).await });
    let attempts = std::slice::from_ref(attempt);
    Ok(link.dial().common.note_repeated(asked.await?, attempts))
}

async fn acquire_all(link: &Link, attempts: &[Timed]) -> Vec<Joined<AcquireResponse>> {
    if let [attempt] = attempts {
        return vec![Some(acquire(link, attempt).await)];
    }
    let asked = link.call(|connection| async move { connection.acquire_all(attempts).await });
    let common = &link.dial().common;
    let answers = asked
        .await
        .map(|asked| common.note_repeated(asked, attempts));
    each(answers, attempts.len(), |acquired| acquired)
}

async fn release(link: &Link, request: &ReleaseRequest) -> Result<ReleaseResponse, BackendError> {
    let common = &link.dial().common;
    let next = request.next.as_ref().filter(|next| next.key == request.key);
    let next = next.map(|next| Timed::new(next, common.now()));
    let attempt = next.as_ref();
    let asked = link.call(|connection| async move { connection.release(request, attempt).await });
    Ok(common.note_repeated(asked.await?, next.as_slice()))
}

async fn release_all(link: &Link, requests: &[ReleaseRequest]) -> Vec<Joined<ReleaseResponse>> {
    if let [request] = requests {
        return vec![Some(release(link, request).await)];
    }
    let asked = link.call(|connection| async move { connection.release_all(requests).await });
    let released = |was_owner| ReleaseResponse {
        was_owner,
        next: None,
    };
    each(
        asked.await.map(|asked| asked.response),
        requests.len(),
        released,
    )
}

/// The answers of a joint call. An error of one key rolls back the others too, so each is requested alone.
fn each<A, T>(
    answers: Result<Vec<Option<A>>, BackendError>,
    requests: usize,
    read: impl Fn(A) -> T,
) -> Vec<Joined<T>> {
    match answers {
        Ok(answers) => answers
            .into_iter()
            .map(|answer| answer.map(&read).map(Ok))
            .collect(),
        Err(error) if error.outcome() == CallOutcome::NotApplied => Vec::new(),
        Err(error) => (0..requests).map(|_| Some(Err(error.clone()))).collect(),
    }
}
