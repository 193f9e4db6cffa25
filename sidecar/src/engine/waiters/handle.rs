//! The handle of a pending acquire.

use std::{
    cell::Cell,
    fmt,
    future::Future,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::future::LocalBoxFuture;
use pawl_lock::{Key, slot::WaiterId};

use super::{grant::ClaimedGrant, table::AcquireResult};
use crate::engine::{Engine, EngineError, leases::history::RecordedAcquire};

/// A future that resolves to the result of a pending acquire.
///
/// Dropping the handle cancels the acquire, and immediately releases a grant that raced with the
/// drop. The handle is `Unpin`, and has no task or timer of its own.
///
/// # Errors
/// The future can resolve to [`Held`], [`Done`], [`Backend`], [`LostWhileAcquiring`],
/// [`LimitReached`], [`PolicyDraining`] or [`Draining`].
///
/// # Panics
/// Panics if it is polled again after it has completed.
///
/// [`Held`]: crate::engine::EngineError::Held
/// [`Done`]: crate::engine::EngineError::Done
/// [`Backend`]: crate::engine::EngineError::Backend
/// [`LostWhileAcquiring`]: crate::engine::EngineError::LostWhileAcquiring
/// [`LimitReached`]: crate::engine::EngineError::LimitReached
/// [`PolicyDraining`]: crate::engine::EngineError::PolicyDraining
/// [`Draining`]: crate::engine::EngineError::Draining
#[must_use = "dropping the handle cancels the acquire"]
pub struct WaiterHandle {
    engine: Engine,
    state: HandleState,
    /// Set while the result has yet to go into the history.
    recorded: Option<Box<RecordedAcquire>>,
}

/// What a [`WaiterHandle`] is waiting for.
pub(crate) enum HandleState {
    /// An ordinary acquire, with its waiter and the `minHold` to apply to its lease.
    Queued(WaiterId, Duration),
    /// The acquire of a [`once`](crate::engine::runs) run or of a [`permit`](crate::engine::permits).
    Composed {
        steps: LocalBoxFuture<'static, AcquireResult>,
        /// Its place in a queue, as soon as it has one.
        place: Rc<Cell<Option<QueuePlace>>>,
        /// The keys of the permits, on which it depends wherever it is queued.
        permits: Box<[Key]>,
    },
    /// An ordinary acquire whose grant is being renewed before it is returned.
    Refreshing(LocalBoxFuture<'static, AcquireResult>),
    /// The result has been returned.
    Finished,
}

/// Where an acquire is queued.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueuePlace {
    waiter: WaiterId,
    /// Whether the key's holder is itself a waiter, and so counts as being ahead.
    is_behind_holder: bool,
}

impl QueuePlace {
    /// Returns the same place, in the queue of a key whose holder is itself a waiter.
    pub(crate) const fn behind_holder(self) -> Self {
        Self {
            is_behind_holder: true,
            ..self
        }
    }
}

impl WaiterHandle {
    pub(crate) const fn new(engine: Engine, state: HandleState) -> Self {
        Self {
            engine,
            state,
            recorded: None,
        }
    }

    /// Makes the handle record its result, or its cancellation, in the history.
    pub(crate) fn recorded_as(mut self, acquire: Box<RecordedAcquire>) -> Self {
        self.recorded = Some(acquire);
        self
    }

    pub(crate) fn place(&self) -> Option<QueuePlace> {
        match &self.state {
            HandleState::Queued(waiter, _) => Some(QueuePlace {
                waiter: *waiter,
                is_behind_holder: false,
            }),
            HandleState::Composed { place, .. } => place.get(),
            HandleState::Refreshing(_) | HandleState::Finished => None,
        }
    }

    /// Returns the number of waiters ahead of this one, including remote waiters as far as they are
    /// known. For a multi-key acquire, this refers to the key that it is currently waiting for.
    ///
    /// Returns `None` for a try-lock, and while it is not yet known whether the key is free.
    pub fn waiters_ahead(&self) -> Option<u32> {
        let place = self.place()?;
        let ahead = self.engine.state().waiters_ahead(place.waiter)?;
        Some(ahead.saturating_add(u32::from(place.is_behind_holder)))
    }

    /// Returns why the backend calls for this waiter fail, or `None` if the last one has succeeded.
    /// The waiter stays queued, and the calls are retried.
    pub fn blocking_error(&self) -> Option<EngineError> {
        let now = self.engine.clock().now();
        let permits = match &self.state {
            HandleState::Composed { permits, .. } => &permits[..],
            _ => &[],
        };
        self.engine
            .state()
            .blocking_error(now, self.place()?.waiter, permits)
    }

    fn poll_result(&mut self, cx: &mut Context<'_>) -> Poll<AcquireResult> {
        let (id, min_hold) = match &mut self.state {
            HandleState::Queued(id, min_hold) => (*id, *min_hold),
            HandleState::Composed { steps, .. } | HandleState::Refreshing(steps) => {
                return steps.as_mut().poll(cx);
            }
            HandleState::Finished => unreachable!("a future must not be polled after completion"),
        };

        let now = self.engine.clock().now();
        let mut state = self.engine.state();
        let Some(result) = state.waiters.take_result(id) else {
            state.waiters.set_waker(id, cx.waker());
            return Poll::Pending;
        };

        let result = result.and_then(|granted| state.claim_grant(now, granted, min_hold));
        drop(state);

        self.state = HandleState::Finished;
        match result? {
            ClaimedGrant::Fresh(granted) => Poll::Ready(Ok(granted)),
            stale @ ClaimedGrant::Stale(_) => {
                self.state = HandleState::Refreshing(Box::pin(self.engine.refresh_grant(stale)));
                self.poll_result(cx)
            }
        }
    }
}

impl Future for WaiterHandle {
    type Output = AcquireResult;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let result = ready!(self.poll_result(cx));

        match (self.recorded.take(), &result) {
            (Some(acquire), Ok(granted)) => self.engine.record_granted(&acquire, granted),
            (Some(acquire), Err(error)) => self.engine.record_refused(&acquire, Some(error)),
            (None, _) => {}
        }
        Poll::Ready(result)
    }
}

impl Drop for WaiterHandle {
    fn drop(&mut self) {
        if let HandleState::Queued(id, _) = self.state {
            let now = self.engine.clock().now();
            self.engine.state().cancel_waiter(now, id);
        }
        if let Some(acquire) = &self.recorded {
            self.engine.record_refused(acquire, None);
        }
    }
}

impl fmt::Debug for WaiterHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("WaiterHandle").field(&self.place()).finish()
    }
}
