//! Limits the *queries* of one backend: the calls that belong to no slot, such as inspections and
//! the calls for marks (invariant: Bounded resources).
//!
//! Each class has its own limit and its own queue, so new work never delays the end of old work.
//! Every query has a caller with a connection, so the number of connections bounds the queues.

use std::{cell::Cell, time::Duration};

use pawl_kit::clock::Clock;
use pawl_lock::{BackendError, Instant};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::call_queues::queue_timeout_error;

/// How far the work has come that a query is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum QueryClass {
    /// An inspection, or the first step of a run.
    New,
    /// A later step of a request that has been admitted.
    Admitted,
    /// The mark of a run whose work is done.
    Completion,
}

/// The query queues of one backend, indexed by [`QueryClass`].
#[derive(Debug)]
pub(crate) struct QueryQueues([QueryQueue; 3]);

#[derive(Debug)]
struct QueryQueue {
    in_flight: Semaphore,
    last_success_at: Cell<Instant>,
}

impl QueryQueues {
    /// Creates queues that each allow `max_calls` queries in flight.
    pub(crate) fn new(max_calls: usize) -> Self {
        Self(std::array::from_fn(|_| QueryQueue {
            in_flight: Semaphore::new(max_calls),
            last_success_at: Cell::default(),
        }))
    }

    /// Waits for at most `max_wait` until a query may be sent. It counts as in flight until the
    /// permit is dropped. This method is cancel safe.
    pub(crate) async fn enter(
        &self,
        class: QueryClass,
        clock: &Clock,
        max_wait: Duration,
    ) -> Result<SemaphorePermit<'_>, BackendError> {
        let queue = &self.0[class as usize];
        let queued_at = clock.now();

        tokio::select! {
            biased;
            // The semaphore is never closed.
            Ok(permit) = queue.in_flight.acquire() => Ok(permit),
            () = clock.sleep(max_wait) => {
                let has_progress = queue.last_success_at.get() > queued_at;
                Err(queue_timeout_error(has_progress))
            }
        }
    }

    pub(crate) fn record_success(&self, class: QueryClass, now: Instant) {
        self.0[class as usize].last_success_at.set(now);
    }
}
