//! Backend calls in flight.

use std::{
    future::Future,
    pin::Pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures::{StreamExt, future::LocalBoxFuture, stream::FuturesUnordered};
use pawl_kit::clock::Clock;
use pawl_lock::{
    Backend, BackendError, Instant,
    backend::Renewed,
    slot::{Call, CallAnswer, CallId},
};

use super::{LeaseId, arena::Id, mailbox::Bell, service::Service};
use crate::metrics::Operation;

/// The futures that the engine's task polls, besides its timer and the keepers.
#[derive(Debug)]
pub(super) struct Calls {
    /// Calls of slots.
    slots: FuturesUnordered<CallFuture>,
    /// Waits for the exit of processes that leases are bound to.
    bound: FuturesUnordered<BoundFuture>,
    /// Wakes the engine's task. Nothing before its first turn, which polls everything.
    waker: Waker,
    bell: Arc<Bell>,
}

impl Calls {
    pub(super) fn new(bell: Arc<Bell>) -> Self {
        Self {
            slots: FuturesUnordered::new(),
            bound: FuturesUnordered::new(),
            waker: Waker::noop().clone(),
            bell,
        }
    }

    /// The number of slots' calls in flight.
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Sets the waker of the engine's task, which polls the calls.
    pub(super) fn set_waker(&mut self, waker: &Waker) {
        self.waker.clone_from(waker);
    }

    /// Starts a call. A backend that needs no server answers at once. Any other answer wakes the engine's task.
    pub(super) fn start(&self, mut call: CallFuture) -> Poll<Answered> {
        let answered = call.as_mut().poll(&mut Context::from_waker(&self.waker));
        if answered.is_pending() {
            self.slots.push(call);
        }
        answered
    }

    /// Waits for the exit of a process that a lease is bound to.
    pub(super) fn bind(&self, bound: BoundFuture) {
        self.bound.push(bound);
        self.bell.engine.wake();
    }

    /// Returns the next finished call, with the slot that made it.
    pub(super) fn poll_answered(&mut self, cx: &mut Context<'_>) -> Option<Answered> {
        match self.slots.poll_next_unpin(cx) {
            Poll::Ready(answered) => answered,
            Poll::Pending => None,
        }
    }

    /// Returns the next lease whose process has exited.
    pub(super) fn poll_orphaned(&mut self, cx: &mut Context<'_>) -> Option<LeaseId> {
        while let Poll::Ready(Some(ended)) = self.bound.poll_next_unpin(cx) {
            if ended.is_some() {
                return ended;
            }
        }
        None
    }
}

/// Resolves to the lease when its process exits, or to `None` if the lease ended first.
pub(super) type BoundFuture = LocalBoxFuture<'static, Option<LeaseId>>;

/// A call whose result becomes a slot's [`pawl_lock::slot::Event::CallAnswer`].
pub(super) type CallFuture = Pin<Box<dyn Future<Output = Answered>>>;

/// A finished call.
pub(super) struct Answered {
    pub(super) slot: Id,
    pub(super) call: CallId,
    pub(super) answer: CallAnswer,
    service: Rc<Service>,
    operation: Operation,
    start: Instant,
}

/// Makes a call. If it takes longer than `timeout` on `clock`, its answer is a timeout with an unknown outcome.
pub(super) fn make(
    clock: Clock,
    service: Rc<Service>,
    slot: Id,
    (id, call, timeout): (CallId, Call, Duration),
    start: Instant,
) -> CallFuture {
    Box::pin(async move {
        let operation = operation_of(&call);
        let end = start.saturating_add(timeout);
        let answer = tokio::select! {
            biased;
            answer = ask(&*service.backend.backend, &call) => answer,
            () = clock.sleep_until(end) => timed_out(&call),
        };
        Answered {
            slot,
            call: id,
            answer,
            service,
            operation,
            start,
        }
    })
}

async fn ask(backend: &dyn Backend, call: &Call) -> CallAnswer {
    match call {
        Call::Acquire(request) => CallAnswer::Acquire(backend.acquire(request).await),
        Call::Renew(request) => CallAnswer::Renew(backend.renew(request).await),
        Call::Release(request) => CallAnswer::Release(backend.release(request).await),
        Call::Abandon(request) => CallAnswer::Abandon(backend.abandon(request).await),
    }
}

fn timed_out(call: &Call) -> CallAnswer {
    match call {
        Call::Acquire(_) => CallAnswer::Acquire(Err(BackendError::timeout())),
        Call::Renew(_) => CallAnswer::Renew(Err(BackendError::timeout())),
        Call::Release(_) => CallAnswer::Release(Err(BackendError::timeout())),
        Call::Abandon(_) => CallAnswer::Abandon(Err(BackendError::timeout())),
    }
}

const fn operation_of(call: &Call) -> Operation {
    match call {
        Call::Acquire(_) => Operation::Acquire,
        Call::Renew(_) => Operation::Renew,
        Call::Release(_) => Operation::Release,
        Call::Abandon(_) => Operation::Abandon,
    }
}

impl Answered {
    /// Counts the call. If it failed, asks the keeper to check the backend: the keeper logs the cause once, not for
    /// each call.
    pub(super) fn count(&self, now: Instant) {
        let error = match &self.answer {
            CallAnswer::Acquire(Err(error))
            | CallAnswer::Renew(Err(error))
            | CallAnswer::Release(Err(error))
            | CallAnswer::Abandon(Err(error)) => Some(error.category()),
            CallAnswer::Acquire(Ok(_))
            | CallAnswer::Renew(Ok(_))
            | CallAnswer::Release(Ok(_))
            | CallAnswer::Abandon(Ok(_)) => None,
        };
        let took = now.saturating_since(self.start);
        let metrics = &self.service.metrics;
        metrics.called(self.operation, took, error);
        if let CallAnswer::Renew(result) = &self.answer {
            metrics.renewed(match result {
                Ok(Renewed::Extended { .. }) => "extended",
                Ok(Renewed::NotOwner) => "not_owner",
                Err(_) => "error",
            });
        }
        let was_ready = self.service.health.borrow().is_ready() != Some(false);
        if error.is_some() == was_ready {
            self.service.check_now.notify_one();
        }
    }
}
