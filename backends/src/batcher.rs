//! Batches requests of the same kind that are submitted at about the same time into a single call
//! to the server.
//!
//! Slots renew holds with similar ttls at the same instants, so a sidecar with thousands of holds
//! makes only a few calls per second.

use std::{mem, sync::Arc};

use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared, WeakShared},
};
use parking_lot::Mutex;
use pawl_lock::BackendError;
use tokio::{sync::Semaphore, task::yield_now};

/// Combines requests into batches, and hands each caller the response to its own request.
pub(super) struct Batcher<Req, Resp> {
    max_batch_size: usize,
    /// If set, the semaphore has one permit, so only one call is in flight at a time. Requests that
    /// arrive during a call form the next batch.
    call_permits: Option<Arc<Semaphore>>,
    /// The latest batch. New requests join it until it is full or has been sent.
    open_batch: Mutex<Option<OpenBatch<Req, Resp>>>,
}

/// Requests that are sent together.
struct OpenBatch<Req, Resp> {
    requests: BatchRequests<Req>,
    /// A weak reference, so that the call is dropped when all its requests are cancelled. Otherwise
    /// it could keep the call permit forever.
    responses: WeakShared<BoxFuture<'static, BatchResponses<Resp>>>,
}

/// The requests of a batch. Sending the batch leaves the vector empty.
type BatchRequests<Req> = Arc<Mutex<Vec<Req>>>;
/// The responses, in request order. Each caller takes its own.
type BatchResponses<Resp> = Arc<Mutex<Vec<Option<Resp>>>>;

impl<Req: Send + 'static, Resp: Send + 'static> Batcher<Req, Resp> {
    /// Creates a batcher whose calls may run concurrently.
    pub(super) const fn new(max_batch_size: usize) -> Self {
        Self {
            max_batch_size,
            call_permits: None,
            open_batch: Mutex::new(None),
        }
    }

    /// Creates a batcher that makes one call at a time. If no call is in flight, a request is sent
    /// immediately.
    pub(super) fn serial(max_batch_size: usize) -> Self {
        Self {
            call_permits: Some(Arc::new(Semaphore::new(1))),
            ..Self::new(max_batch_size)
        }
    }

    /// Creates a batcher like `other`, which must be [serial](Self::serial). Only one of the two
    /// has a call in flight at a time.
    pub(super) fn taking_turns_with<OtherReq, OtherResp>(
        other: &Batcher<OtherReq, OtherResp>,
    ) -> Self {
        Self {
            call_permits: other.call_permits.clone(),
            ..Self::new(other.max_batch_size)
        }
    }

    /// Adds a request to the next batch and waits for its response.
    ///
    /// A batch is sent with the `send` function of its first request, which must return one
    /// response per request. If it returns too few, the remaining requests get `None`.
    ///
    /// Cancel safety: the call proceeds as long as at least one of its callers is still waiting.
    pub(super) async fn submit<F>(
        &self,
        request: Req,
        send: impl FnOnce(Vec<Req>) -> F + Send + 'static,
    ) -> Option<Resp>
    where
        F: Future<Output = Vec<Resp>> + Send,
    {
        let (index, responses) = self.join_batch(request, send);

        let responses = responses.await;
        let mut responses = responses.lock();
        responses.get_mut(index).and_then(Option::take)
    }

    /// Adds a request to the open batch, or starts a new batch. Returns the request's index in the
    /// batch, and a future for all of the batch's responses.
    fn join_batch<F>(
        &self,
        request: Req,
        send: impl FnOnce(Vec<Req>) -> F + Send + 'static,
    ) -> (usize, Shared<BoxFuture<'static, BatchResponses<Resp>>>)
    where
        F: Future<Output = Vec<Resp>> + Send,
    {
        let mut open_batch = self.open_batch.lock();
        if let Some(batch) = &*open_batch {
            let mut requests = batch.requests.lock();
            // An empty batch has already been sent.
            if (1..self.max_batch_size).contains(&requests.len())
                && let Some(responses) = batch.responses.upgrade()
            {
                requests.push(request);
                return (requests.len() - 1, responses);
            }
        }

        let requests: BatchRequests<Req> = Arc::new(Mutex::new(vec![request]));
        let batched = Arc::clone(&requests);
        let permits = self.call_permits.clone();

        let responses = async move {
            let free_permit = permits
                .as_ref()
                .and_then(|permits| permits.try_acquire().ok());
            let (_permit, requests) = match (free_permit, &permits) {
                // Send immediately, so that a lone caller does not pay for a yield.
                (Some(permit), _) => (Some(permit), mem::take(&mut *batched.lock())),
                (None, Some(permits)) => (
                    permits.acquire().await.ok(),
                    collect_requests(&batched).await,
                ),
                (None, None) => (None, collect_requests(&batched).await),
            };

            let responses = send(requests).await;
            Arc::new(Mutex::new(responses.into_iter().map(Some).collect()))
        };

        let responses = responses.boxed().shared();
        // `downgrade` fails only for a completed future, and this one has not been polled yet.
        *open_batch = responses.downgrade().map(|responses| OpenBatch {
            requests,
            responses,
        });

        (0, responses)
    }
}

/// Yields to other tasks until they stop adding requests, and then takes the requests.
async fn collect_requests<Req>(requests: &Mutex<Vec<Req>>) -> Vec<Req> {
    let mut previous_count = 0;
    loop {
        let count = requests.lock().len();
        if count == previous_count {
            return mem::take(&mut *requests.lock());
        }

        previous_count = count;
        yield_now().await;
    }
}

/// Repeats the error of a failed call for each request in its batch.
pub(super) fn repeat_error<Resp>(
    error: BackendError,
    count: usize,
) -> Vec<Result<Resp, BackendError>> {
    std::iter::repeat_n(error, count).map(Err).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::join_all;
    use pawl_lock::backend::CallOutcome;
    use tokio::time::{sleep, timeout};

    use super::*;

    /// Responds to each number with the number itself and the size of its batch.
    async fn echo(numbers: Vec<u32>) -> Vec<(u32, usize)> {
        sleep(Duration::from_millis(5)).await;
        let size = numbers.len();
        numbers.into_iter().map(|number| (number, size)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_requests_are_batched_up_to_the_max_size() {
        let batcher = Batcher::new(100);
        for _ in 0..2 {
            let responses = join_all((0..250).map(|number| batcher.submit(number, echo))).await;
            for (number, response) in (0..250).zip(responses) {
                assert_eq!(
                    response,
                    Some((number, if number < 200 { 100 } else { 50 }))
                );
            }
        }

        assert_eq!(batcher.submit(7, echo).await, Some((7, 1)));
    }

    #[tokio::test(start_paused = true)]
    async fn cancelling_a_request_does_not_affect_the_rest_of_its_batch() {
        let batcher = Batcher::new(100);
        let first = timeout(Duration::from_millis(1), batcher.submit(1, echo));
        let (first, second) = tokio::join!(first, batcher.submit(2, echo));

        assert!(first.is_err());
        assert_eq!(second, Some((2, 2)));
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_arrive_during_a_call_are_sent_together() {
        let batcher = Batcher::serial(100);
        let submit_late = async |number| {
            sleep(Duration::from_millis(1)).await;
            batcher.submit(number, echo).await
        };

        let responses = tokio::join!(batcher.submit(1, echo), submit_late(2), submit_late(3));
        assert_eq!(responses, (Some((1, 1)), Some((2, 2)), Some((3, 2))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_call_releases_its_permit() {
        let batcher = Batcher::serial(100);
        let stuck = |_| std::future::pending::<Vec<(u32, usize)>>();
        let first = timeout(Duration::from_millis(1), batcher.submit(1, stuck));
        assert!(first.await.is_err());

        let second = timeout(Duration::from_secs(5), batcher.submit(2, echo));
        assert_eq!(second.await, Ok(Some((2, 1))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_missing_response_is_none() {
        let batcher: Batcher<u32, u32> = Batcher::new(100);
        let respond_to_first = |numbers: Vec<u32>| async move { numbers[..1].to_vec() };
        let responses = join_all([
            batcher.submit(1, respond_to_first),
            batcher.submit(2, respond_to_first),
        ])
        .await;
        assert_eq!(responses, [Some(1), None]);
    }

    #[test]
    fn an_error_is_reported_to_each_request() {
        let errors: Vec<Result<(), _>> = repeat_error(BackendError::timeout(), 3);
        assert_eq!(errors.len(), 3);
        for error in errors.into_iter().map(Result::unwrap_err) {
            assert_eq!(error.outcome(), CallOutcome::Unknown);
        }
    }
}
