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
use pawl_lock::{Instant, Key};
use tracing::Level;

use super::{
    call::{Call, Recipient, Response},
    client::BackendClient,
    queues::Ticket,
};
use crate::{
    engine::wakeups::{CallKey, Wakeups},
    metrics::BackendOperation,
};

/// The backend calls in flight, ordered by timeout.
pub(super) struct CallTable {
    in_flight: BTreeMap<CallKey, InFlightCall>,
    last_sequence: u64,
    wakeups: Arc<Wakeups>,
}

/// A backend call that has not finished yet.
pub(super) struct InFlightCall {
    pub(super) client: Rc<BackendClient>,
    pub(super) recipient: Recipient,
    pub(super) operation: BackendOperation,
    /// The key, if the call is to be logged.
    pub(super) key: Option<Key>,
    pub(super) started_at: Instant,
    pub(super) ticket: Ticket,
    response: LocalBoxFuture<'static, Response>,
    waker: Arc<CallWaker>,
}

/// Queues its call for the driver to poll. A call is queued at most once between two polls.
struct CallWaker {
    key: CallKey,
    is_queued: AtomicBool,
    wakeups: Arc<Wakeups>,
}

impl CallTable {
    pub(super) const fn new(wakeups: Arc<Wakeups>) -> Self {
        Self {
            in_flight: BTreeMap::new(),
            last_sequence: 0,
            wakeups,
        }
    }

    /// Prepares a call that times out at `deadline`. Nothing is sent before it is polled.
    pub(super) fn prepare(
        &mut self,
        client: &Rc<BackendClient>,
        call: Call,
        ticket: Ticket,
        now: Instant,
        deadline: Instant,
    ) -> InFlightCall {
        self.last_sequence += 1;

        InFlightCall {
            client: Rc::clone(client),
            recipient: call.recipient(),
            operation: call.operation(),
            key: call
                .key()
                .filter(|_| tracing::enabled!(Level::DEBUG))
                .cloned(),
            started_at: now,
            ticket,
            response: call.into_future(&client.backend),
            waker: Arc::new(CallWaker {
                key: (deadline, self.last_sequence),
                is_queued: AtomicBool::new(false),
                wakeups: Arc::clone(&self.wakeups),
            }),
        }
    }

    pub(super) fn insert(&mut self, call: InFlightCall) {
        self.in_flight.insert(call.waker.key, call);
    }

    pub(super) fn get_mut(&mut self, key: CallKey) -> Option<&mut InFlightCall> {
        self.in_flight.get_mut(&key)
    }

    pub(super) fn remove(&mut self, key: CallKey) -> Option<InFlightCall> {
        self.in_flight.remove(&key)
    }

    /// Returns the key of a call that has been woken since its last poll.
    pub(super) fn pop_woken(&self) -> Option<CallKey> {
        self.wakeups.ready_calls.lock().pop_front()
    }

    pub(super) fn len(&self) -> usize {
        self.in_flight.len()
    }

    /// Returns the key of the call that times out first.
    pub(super) fn earliest_timeout(&self) -> Option<CallKey> {
        self.in_flight.first_key_value().map(|(key, _)| *key)
    }
}

impl InFlightCall {
    pub(super) fn poll(&mut self) -> Poll<Response> {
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
