//! Requests of the same kind that are made in one turn of the event loop, joined into one call to the server.
//!
//! The slots renew holds of similar ttls at the same instants, so a sidecar with thousands of holds makes a few calls a second.

use std::{mem, sync::Arc};

use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared, WeakShared},
};
use parking_lot::Mutex;
use pawl_lock::BackendError;
use tokio::{sync::Semaphore, task::yield_now};

/// Joins requests `Q` into calls that answer each of them with an `A`.
pub(super) struct Batcher<Q, A> {
    max: usize,
    /// Limits the calls that are under way. Requests that arrive meanwhile are sent together.
    turns: Option<Arc<Semaphore>>,
    open: Mutex<Option<Group<Q, A>>>,
}

/// Requests that are sent together.
struct Group<Q, A> {
    requests: Requests<Q>,
    /// Does not keep the call alive after all of its requests were cancelled, because it may have the turn.
    answers: WeakShared<BoxFuture<'static, Answers<A>>>,
}

/// The requests of a group until it is sent. After that it is empty.
type Requests<Q> = Arc<Mutex<Vec<Q>>>;
/// The answers in the order of the requests. Each is taken once.
type Answers<A> = Arc<Mutex<Vec<Option<A>>>>;

impl<Q: Send + 'static, A: Send + 'static> Batcher<Q, A> {
    /// Joins at most `max` requests.
    pub(super) const fn new(max: usize) -> Self {
        Self {
            max,
            turns: None,
            open: Mutex::new(None),
        }
    }

    /// Joins at most `max` requests, and makes one call after another. If none is under way, a request is sent at once.
    pub(super) fn in_turns(max: usize) -> Self {
        Self {
            turns: Some(Arc::new(Semaphore::new(1))),
            ..Self::new(max)
        }
    }

    /// Adds a request to the next call, and waits for its answer. The first request of a call decides how it is sent: `send` must
    /// return one answer for each request. Returns `None` if it returned fewer.
    ///
    /// Cancel safety: the call is made as long as one of its requests is waited for.
    pub(super) async fn submit<F>(
        &self,
        request: Q,
        send: impl FnOnce(Vec<Q>) -> F + Send + 'static,
    ) -> Option<A>
    where
        F: Future<Output = Vec<A>> + Send,
    {
        let (place, answers) = self.join(request, send);
        let answers = answers.await;
        let mut answers = answers.lock();
        answers.get_mut(place).and_then(Option::take)
    }

    /// Returns the place of the request among those of its call, and the answers to them all.
    fn join<F>(
        &self,
        request: Q,
        send: impl FnOnce(Vec<Q>) -> F + Send + 'static,
    ) -> (usize, Shared<BoxFuture<'static, Answers<A>>>)
    where
        F: Future<Output = Vec<A>> + Send,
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
        let requests: Requests<Q> = Arc::new(Mutex::new(vec![request]));
        let joined = Arc::clone(&requests);
        let turns = self.turns.clone();
        let answers = async move {
            let free = turns.as_ref().and_then(|turns| turns.try_acquire().ok());
            let (_turn, requests) = match (free, &turns) {
                // A single caller does not wait for a turn of the event loop.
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
        // It has not been polled, so it is there.
        *open = answers
            .downgrade()
            .map(|answers| Group { requests, answers });
        (0, answers)
    }
}

/// Lets the other tasks run until none of them adds a request, and takes the requests.
async fn all_of_this_turn<Q>(requests: &Mutex<Vec<Q>>) -> Vec<Q> {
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

/// The same error for each of several requests. The first one has its cause.
pub(super) fn for_each<A>(error: BackendError, requests: usize) -> Vec<Result<A, BackendError>> {
    std::iter::repeat_n(error, requests).map(Err).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::join_all;
    use pawl_lock::backend::CallOutcome;
    use tokio::time::{sleep, timeout};

    use super::*;

    /// Answers each number with itself and the size of its group.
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
