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
    max: usize,
    /// If set, only one call is in flight at a time. Requests that arrive during a call are
    /// batched.
    turns: Option<Arc<Semaphore>>,
    /// The latest batch. New requests join it until it is full or has been sent.
    open: Mutex<Option<Group<Req, Resp>>>,
}

/// Requests that are sent together.
struct Group<Req, Resp> {
    requests: Requests<Req>,
    /// A weak reference, so that the call is dropped when all its requests are cancelled. Otherwise
    /// it could keep the call permit forever.
    answers: WeakShared<BoxFuture<'static, Answers<Resp>>>,
}

/// The requests of a batch. Sending the batch leaves the vector empty.
type Requests<Req> = Arc<Mutex<Vec<Req>>>;
/// The responses, in request order. Each caller takes its own.
type Answers<Resp> = Arc<Mutex<Vec<Option<Resp>>>>;

impl<Req: Send + 'static, Resp: Send + 'static> Batcher<Req, Resp> {
    /// Creates a batcher whose calls may run concurrently.
    pub(super) const fn new(max: usize) -> Self {
        Self {
            max,
            turns: None,
            open: Mutex::new(None),
        }
    }

    /// Creates a batcher that makes one call at a time. If no call is in flight, a request is sent
    /// immediately.
    pub(super) fn in_turns(max: usize) -> Self {
        Self {
            turns: Some(Arc::new(Semaphore::new(1))),
            ..Self::new(max)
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
        let (place, answers) = self.join(request, send);

        let answers = answers.await;
        let mut answers = answers.lock();
        answers.get_mut(place).and_then(Option::take)
    }

    /// Adds a request to the open batch, or starts a new batch. Returns the request's index in the
    /// batch, and a future for all of the batch's responses.
    fn join<F>(
        &self,
        request: Req,
        send: impl FnOnce(Vec<Req>) -> F + Send + 'static,
    ) -> (usize, Shared<BoxFuture<'static, Answers<Resp>>>)
    where
        F: Future<Output = Vec<Resp>> + Send,
    {
        let mut open = self.open.lock();
        if let Some(group) = &*open {
            let mut requests = group.requests.lock();
            if (1..self.max).contains(&requests.len())
                && let Some(answers) = group.answers.upgrade()
            {
                requests.push(request);
                return (requests.len() - 1, answers);
            }
        }

        let requests: Requests<Req> = Arc::new(Mutex::new(vec![request]));
        let joined = Arc::clone(&requests);
        let turns = self.turns.clone();

        let answers = async move {
            let free = turns.as_ref().and_then(|turns| turns.try_acquire().ok());
            let (_turn, requests) = match (free, &turns) {
                // Send immediately, so that a lone caller does not pay for a yield.
                (Some(turn), _) => (Some(turn), mem::take(&mut *joined.lock())),
                (None, Some(turns)) => {
                    (turns.acquire().await.ok(), all_of_this_turn(&joined).await)
                }
                (None, None) => (None, all_of_this_turn(&joined).await),
            };

            let answers = send(requests).await;
            Arc::new(Mutex::new(answers.into_iter().map(Some).collect()))
        };

        let answers = answers.boxed().shared();
        // `downgrade` fails only for a completed future, and this one has not been polled yet.
        *open = answers
            .downgrade()
            .map(|answers| Group { requests, answers });

        (0, answers)
    }
}

/// Yields to other tasks until they stop adding requests, and then takes the requests.
async fn all_of_this_turn<Req>(requests: &Mutex<Vec<Req>>) -> Vec<Req> {
    let mut before = 0;
    loop {
        let count = requests.lock().len();
        if count == before {
            return mem::take(&mut *requests.lock());
        }

        before = count;
        yield_now().await;
    }
}

/// Repeats the error of a failed call for each request in its batch.
pub(super) fn for_each<Resp>(
    error: BackendError,
    requests: usize,
) -> Vec<Result<Resp, BackendError>> {
    std::iter::repeat_n(error, requests).map(Err).collect()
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
    async fn requests_of_one_turn_are_sent_together() {
        let joint = Batcher::new(100);
        for _ in 0..2 {
            let answers = join_all((0..250).map(|number| joint.submit(number, echo))).await;
            for (number, answer) in (0..250).zip(answers) {
                assert_eq!(answer, Some((number, if number < 200 { 100 } else { 50 })));
            }
        }

        assert_eq!(joint.submit(7, echo).await, Some((7, 1)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_request_leaves_the_others() {
        let joint = Batcher::new(100);
        let first = timeout(Duration::from_millis(1), joint.submit(1, echo));
        let (first, second) = tokio::join!(first, joint.submit(2, echo));

        assert!(first.is_err());
        assert_eq!(second, Some((2, 2)));
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_arrive_during_a_call_are_sent_together() {
        let joint = Batcher::in_turns(100);
        let late = async |number| {
            sleep(Duration::from_millis(1)).await;
            joint.submit(number, echo).await
        };

        let answers = tokio::join!(joint.submit(1, echo), late(2), late(3));
        assert_eq!(answers, (Some((1, 1)), Some((2, 2)), Some((3, 2))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_call_gives_up_its_turn() {
        let joint = Batcher::in_turns(100);
        let stuck = |_| std::future::pending::<Vec<(u32, usize)>>();
        let first = timeout(Duration::from_millis(1), joint.submit(1, stuck));
        assert!(first.await.is_err());

        let second = timeout(Duration::from_secs(5), joint.submit(2, echo));
        assert_eq!(second.await, Ok(Some((2, 1))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_missing_answer_is_none() {
        let joint: Batcher<u32, u32> = Batcher::new(100);
        let first = |numbers: Vec<u32>| async move { numbers[..1].to_vec() };
        let answers = join_all([joint.submit(1, first), joint.submit(2, first)]).await;
        assert_eq!(answers, [Some(1), None]);
    }

    #[test]
    fn an_error_is_reported_to_each_request() {
        let errors: Vec<Result<(), _>> = for_each(BackendError::timeout(), 3);
        assert_eq!(errors.len(), 3);
        for error in errors.into_iter().map(Result::unwrap_err) {
            assert_eq!(error.outcome(), CallOutcome::Unknown);
        }
    }
}
