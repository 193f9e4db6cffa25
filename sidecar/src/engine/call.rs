//! Backend calls in flight. A call has a waker of its own, so it is polled only when it can go on, and no timer: the
//! engine's task wakes for the first timeout.

use std::{
    collections::BTreeMap,
    fmt,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use futures::future::{FutureExt, LocalBoxFuture};
use pawl_lock::{
    Backend, BackendError, Instant,
    backend::Renewed,
    slot::{Call, CallAnswer, CallId, Event},
};
use tokio::task::coop::unconstrained;

use super::{SlotId, mailbox::Bell, service::Service, state::EngineState};
use crate::metrics::Operation;

/// The calls that are polled in one turn, before other tasks of the thread run.
const POLLS_PER_TURN: usize = 128;

/// When a call times out, and a number that no other call has.
pub(super) type CallKey = (Instant, u64);

/// The calls in flight, in the order of their timeouts.
#[derive(Default)]
pub(super) struct Calls {
    in_flight: BTreeMap<CallKey, InFlight>,
    made: u64,
}

struct InFlight {
    slot: SlotId,
    id: CallId,
    service: Rc<Service>,
    operation: Operation,
    start: Instant,
    answer: LocalBoxFuture<'static, CallAnswer>,
    /// Makes an answer of the call's kind from an error.
    failed: fn(BackendError) -> CallAnswer,
    waker: Arc<CallWaker>,
}

/// Lists its call for the engine's task, at most once between two polls.
struct CallWaker {
    key: CallKey,
    is_listed: AtomicBool,
    bell: Arc<Bell>,
}

impl Calls {
    pub(super) fn len(&self) -> usize {
        self.in_flight.len()
    }

    /// The call that times out first.
    pub(super) fn first(&self) -> Option<CallKey> {
        self.in_flight.first_key_value().map(|(key, _)| *key)
    }
}

impl EngineState {
    /// Starts a call. A backend that needs no server answers in this same step.
    pub(super) fn call(
        &mut self,
        now: Instant,
        slot: SlotId,
        id: CallId,
        call: Call,
        limit: Duration,
    ) {
        let Some(entry) = self.slots.get(slot) else {
            return;
        };
        self.calls.made += 1;
        let key = (now.saturating_add(limit), self.calls.made);
        let (operation, failed): (_, fn(_) -> _) = match call {
            Call::Acquire(_) => (Operation::Acquire, |error| CallAnswer::Acquire(Err(error))),
            Call::Renew(_) => (Operation::Renew, |error| CallAnswer::Renew(Err(error))),
            Call::Release(_) => (Operation::Release, |error| CallAnswer::Release(Err(error))),
            Call::Abandon(_) => (Operation::Abandon, |error| CallAnswer::Abandon(Err(error))),
        };
        let backend = Arc::clone(&entry.service.backend.backend);
        let mut call = InFlight {
            slot,
            id,
            service: Rc::clone(&entry.service),
            operation,
            start: now,
            // Otherwise a task that has used up its budget would take an answer that is there for a timeout.
            answer: unconstrained(ask(backend, call)).boxed_local(),
            failed,
            waker: Arc::new(CallWaker {
                key,
                is_listed: AtomicBool::new(false),
                bell: Arc::clone(&self.bell),
            }),
        };
        if let Poll::Ready(answer) = call.poll() {
            self.answered(now, &call, answer);
        } else {
            self.calls.in_flight.insert(key, call);
            self.timers.wake_by(key.0);
        }
    }

    /// Polls the calls that were woken or have reached their timeout, and settles their answers. A timeout has an unknown
    /// outcome. Returns the instant of the last answer, or `now`.
    pub(super) fn poll_calls(&mut self, mut now: Instant) -> Instant {
        for _ in 0..POLLS_PER_TURN {
            let overdue = self.calls.first().filter(|(end, _)| *end <= now);
            let Some(key) = overdue.or_else(|| self.bell.calls.lock().pop_front()) else {
                return now;
            };
            let Some(call) = self.calls.in_flight.get_mut(&key) else {
                continue;
            };
            let answer = match call.poll() {
                Poll::Ready(answer) => answer,
                Poll::Pending if overdue.is_some() => (call.failed)(BackendError::timeout()),
                Poll::Pending => continue,
            };
            now = self.clock.now();
            if let Some(call) = self.calls.in_flight.remove(&key) {
                self.answered(now, &call, answer);
            }
            self.settle(now);
        }
        self.bell.engine.wake();
        now
    }

    /// Counts a call, and lists its answer for its slot. If it failed, asks the keeper to check the backend: the keeper logs
    /// the cause once, not for each call.
    fn answered(&mut self, now: Instant, call: &InFlight, answer: CallAnswer) {
        let service = &call.service;
        let error = match &answer {
            CallAnswer::Acquire(Err(error))
            | CallAnswer::Renew(Err(error))
            | CallAnswer::Release(Err(error))
            | CallAnswer::Abandon(Err(error)) => Some(error.category()),
            _ => None,
        };
        let took = now.saturating_since(call.start);
        service.metrics.called(call.operation, took, error);
        if let CallAnswer::Renew(result) = &answer {
            service.metrics.renewed(match result {
                Ok(Renewed::Extended { .. }) => "extended",
                Ok(Renewed::NotOwner) => "not_owner",
                Err(_) => "error",
            });
        }
        let was_ready = service.health.borrow().is_ready() != Some(false);
        if error.is_some() == was_ready {
            service.check_now.notify_one();
        }
        let (slot, call) = (call.slot, call.id);
        self.slots.push(slot, Event::CallAnswer { call, answer });
    }
}

impl InFlight {
    fn poll(&mut self) -> Poll<CallAnswer> {
        // Reset before the poll, so that a wake-up during it lists the call again.
        self.waker.is_listed.swap(false, Ordering::AcqRel);
        let waker = Waker::from(Arc::clone(&self.waker));
        self.answer.poll_unpin(&mut Context::from_waker(&waker))
    }
}

impl Wake for CallWaker {
    fn wake(self: Arc<Self>) {
        if !self.is_listed.swap(true, Ordering::AcqRel) {
            self.bell.calls.lock().push_back(self.key);
            self.bell.engine.wake();
        }
    }
}

impl fmt::Debug for Calls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Calls").field(&self.len()).finish()
    }
}

async fn ask(backend: Arc<dyn Backend>, call: Call) -> CallAnswer {
    match &call {
        Call::Acquire(request) => CallAnswer::Acquire(backend.acquire(request).await),
        Call::Renew(request) => CallAnswer::Renew(backend.renew(request).await),
        Call::Release(request) => CallAnswer::Release(backend.release(request).await),
        Call::Abandon(request) => CallAnswer::Abandon(backend.abandon(request).await),
    }
}
