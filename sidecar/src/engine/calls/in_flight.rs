//! The table of backend calls in flight.
//!
//! Each call has its own waker, so it is polled only when it can make progress. Calls have no
//! timers of their own, because the driver wakes up for the earliest timeout.

use std::{
    collections::BTreeMap,
    fmt,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures::future::{FutureExt, LocalBoxFuture};
use pawl_lock::{
    Backend, BackendError, Instant,
    slot::{BackendCall, CallId, CallResponse},
};
use tokio::task::coop::unconstrained;

use super::queues::Ticket;
use crate::{
    engine::{
        SlotId,
        backend::PolicyBackend,
        wakeups::{CallKey, Wakeups},
    },
    metrics::BackendOperation,
};

/// The method that a slot calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CallKind {
    Renew,
    Release,
    Abandon,
    Acquire,
}

impl CallKind {
    pub(crate) const fn of(call: &BackendCall) -> Self {
        match call {
            BackendCall::Renew(_) => Self::Renew,
            BackendCall::Release(_) => Self::Release,
            BackendCall::Abandon(_) => Self::Abandon,
            BackendCall::Acquire(_) => Self::Acquire,
        }
    }

    pub(crate) const fn operation(self) -> BackendOperation {
        match self {
            Self::Renew => BackendOperation::Renew,
            Self::Release => BackendOperation::Release,
            Self::Abandon => BackendOperation::Abandon,
            Self::Acquire => BackendOperation::Acquire,
        }
    }

    /// Wraps an error in the response that matches this kind of call.
    pub(crate) const fn error_response(self, error: BackendError) -> CallResponse {
        match self {
            Self::Renew => CallResponse::Renew(Err(error)),
            Self::Release => CallResponse::Release(Err(error)),
            Self::Abandon => CallResponse::Abandon(Err(error)),
            Self::Acquire => CallResponse::Acquire(Err(error)),
        }
    }
}

/// The backend calls in flight, ordered by timeout.
pub(crate) struct CallTable {
    in_flight: BTreeMap<CallKey, InFlightCall>,
    last_sequence: u64,
    wakeups: Arc<Wakeups>,
}

/// A backend call that has not finished yet.
pub(crate) struct InFlightCall {
    pub(crate) slot: SlotId,
    pub(crate) id: CallId,
    pub(crate) backend: Rc<PolicyBackend>,
    pub(crate) kind: CallKind,
    pub(crate) started_at: Instant,
    pub(crate) ticket: Ticket,
    response: LocalBoxFuture<'static, CallResponse>,
    waker: Arc<CallWaker>,
}

/// Queues its call for the driver to poll. A call is queued at most once between two polls.
struct CallWaker {
    key: CallKey,
    is_queued: AtomicBool,
    wakeups: Arc<Wakeups>,
}

impl CallTable {
    pub(crate) const fn new(wakeups: Arc<Wakeups>) -> Self {
        Self {
            in_flight: BTreeMap::new(),
            last_sequence: 0,
            wakeups,
        }
    }

    /// Prepares a call that times out at `deadline`. Nothing is sent before it is polled.
    pub(crate) fn prepare(
        &mut self,
        (slot, id): (SlotId, CallId),
        backend: &Rc<PolicyBackend>,
        (call, ticket): (BackendCall, Ticket),
        now: Instant,
        deadline: Instant,
    ) -> InFlightCall {
        let kind = CallKind::of(&call);
        let client = Arc::clone(&backend.opened.client);
        self.last_sequence += 1;

        InFlightCall {
            slot,
            id,
            backend: Rc::clone(backend),
            kind,
            started_at: now,
            ticket,
            // Opt out of tokio's cooperative scheduling. Otherwise a task that has used up its
            // budget would see `Pending` for a response that has arrived, and could report a
            // timeout.
            response: unconstrained(call_backend(client, call)).boxed_local(),
            waker: Arc::new(CallWaker {
                key: (deadline, self.last_sequence),
                is_queued: AtomicBool::new(false),
                wakeups: Arc::clone(&self.wakeups),
            }),
        }
    }

    pub(crate) fn insert(&mut self, call: InFlightCall) {
        self.in_flight.insert(call.waker.key, call);
    }

    pub(crate) fn get_mut(&mut self, key: CallKey) -> Option<&mut InFlightCall> {
        self.in_flight.get_mut(&key)
    }

    pub(crate) fn remove(&mut self, key: CallKey) -> Option<InFlightCall> {
        self.in_flight.remove(&key)
    }

    pub(crate) fn len(&self) -> usize {
        self.in_flight.len()
    }

    /// Returns the key of the call that times out first.
    pub(crate) fn earliest_timeout(&self) -> Option<CallKey> {
        self.in_flight.first_key_value().map(|(key, _)| *key)
    }
}

impl InFlightCall {
    pub(crate) fn poll(&mut self) -> Poll<CallResponse> {
        // Clear the flag before polling, so that a wake-up during the poll queues the call again.
        self.waker.is_queued.swap(false, Ordering::AcqRel);

        let waker = Waker::from(Arc::clone(&self.waker));
        self.response.poll_unpin(&mut Context::from_waker(&waker))
    }
}

impl Wake for CallWaker {
    fn wake(self: Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            self.wakeups.ready_calls.lock().push_back(self.key);
            self.wakeups.driver.wake();
        }
    }
}

impl fmt::Debug for CallTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("CallTable").field(&self.len()).finish()
    }
}

async fn call_backend(backend: Arc<dyn Backend>, call: BackendCall) -> CallResponse {
    match &call {
        BackendCall::Acquire(request) => CallResponse::Acquire(backend.acquire(request).await),
        BackendCall::Renew(request) => CallResponse::Renew(backend.renew(request).await),
        BackendCall::Release(request) => CallResponse::Release(backend.release(request).await),
        BackendCall::Abandon(request) => CallResponse::Abandon(backend.abandon(request).await),
    }
}
