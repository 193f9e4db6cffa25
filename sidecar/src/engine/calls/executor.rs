//! Starts, queues and polls backend calls, and queues their responses for the slots.

use std::{rc::Rc, task::Poll};

use pawl_lock::{
    BackendError, Deadline, Instant,
    backend::{AbandonResponse, AcquireResponse, BusyReason},
    slot::{BackendCall, CallResponse, SlotEvent},
};

use super::{
    in_flight::{CallKind, InFlightCall},
    queues::{Lane, QueuedCall, RequestedCall, Ticket},
    window::{CallClass, CallEnd},
};
use crate::engine::{backend::PolicyBackend, slots::debug_log, state::EngineState};

/// The maximum number of calls that the driver polls before it yields to other tasks on the thread.
/// It also sends and fails at most this many calls of each queue.
const MAX_POLLS_PER_ITERATION: usize = 128;

/// A call counts as slow if it takes longer than its timeout divided by this.
const SLOW_CALL_DIVISOR: u32 = 4;

impl EngineState {
    /// Sends the call that a slot has requested, or queues it if there is no room for it.
    pub(crate) fn start_call(&mut self, now: Instant, call: RequestedCall) {
        let Some(entry) = self.slots.get(call.slot) else {
            return;
        };

        // A renewal is useful for as long as its hold lasts. Callers wait for the other calls.
        let hold_deadline = entry.slot.hold_deadline().map(Deadline::instant);
        let timeout_at = now.saturating_add(call.timeout);
        let (lane, expires_at) = match (&call.call, hold_deadline) {
            (BackendCall::Renew(request), Some(hold_deadline)) => {
                // Until it is due, a renewal for the token of a further lease is new work.
                let due_at = hold_deadline.saturating_sub(request.ttl.as_duration() / 3 * 2);
                if request.needs_new_token && now < due_at {
                    (Lane::Window(CallClass::New), due_at.min(timeout_at))
                } else {
                    (Lane::Renewal, hold_deadline)
                }
            }
            (call, _) => (Lane::of(call), timeout_at),
        };

        let backend = Rc::clone(&entry.backend);
        let mut queues = backend.call_queues.borrow_mut();
        if matches!(call.call, BackendCall::Acquire(_) | BackendCall::Renew(_)) {
            queues.record_timeout(now, call.timeout);
        }
        let ticket = queues.try_start(now, lane);
        drop(queues);

        match ticket {
            Some(ticket) => self.send_call(now, call, ticket),
            None => self.queue_call(now, &backend, lane, QueuedCall::Slot(call), expires_at),
        }
    }

    /// Queues a call, which the driver starts when there is room, or fails at `expires_at`.
    pub(crate) fn queue_call(
        &mut self,
        now: Instant,
        backend: &Rc<PolicyBackend>,
        lane: Lane,
        call: QueuedCall,
        expires_at: Instant,
    ) {
        let mut queues = backend.call_queues.borrow_mut();
        queues.push(now, lane, call, expires_at);
        self.timers
            .wake_by(queues.next_wakeup().unwrap_or(expires_at));

        let is_listed = |listed| Rc::ptr_eq(listed, backend);
        if !self.congested_backends.iter().any(is_listed) {
            self.congested_backends.push(Rc::clone(backend));
        }
    }

    /// Sends a call and polls it once, so a backend that needs no server responds immediately.
    fn send_call(&mut self, now: Instant, call: RequestedCall, ticket: Ticket) {
        let RequestedCall {
            slot,
            id,
            call,
            timeout,
        } = call;
        // A slot is never dropped while it has a call.
        let Some(entry) = self.slots.get(slot) else {
            return;
        };

        let deadline = now.saturating_add(timeout);
        let mut call =
            self.calls
                .prepare((slot, id), &entry.backend, (call, ticket), now, deadline);

        if let Poll::Ready(response) = call.poll() {
            let is_immediate = true;
            self.finish_call(now, call, response, is_immediate);
        } else {
            self.calls.insert(call);
            self.timers.wake_by(deadline);
        }
    }

    /// Sends the queued calls for which there is room now, and fails those that have expired.
    pub(crate) fn send_queued_calls(&mut self, now: Instant) {
        for backend in self.congested_backends.clone() {
            for lane in Lane::ALL {
                self.serve_queue(now, &backend, lane);
            }
        }

        self.congested_backends
            .retain(|backend| backend.call_queues.borrow().next_wakeup().is_some());
    }

    /// Sends and fails calls in turns. If failing came first, a sidecar that is short of CPU time
    /// would spend all of it on failing calls, which their slots then retry.
    fn serve_queue(&mut self, now: Instant, backend: &Rc<PolicyBackend>, lane: Lane) {
        let call_timeout = backend.call_timeout();

        for _ in 0..MAX_POLLS_PER_ITERATION {
            let mut queues = backend.call_queues.borrow_mut();
            let started = queues.start_next(now, lane, call_timeout);
            let expired = queues.take_expired(now, lane);
            drop(queues);
            if started.is_none() && expired.is_none() {
                return;
            }

            if let Some((call, ticket)) = started {
                self.send_queued_call(now, backend, call, ticket);
            }
            if let Some(call) = expired {
                self.expire_queued_call(now, backend, lane, call);
            }
        }

        // More calls may be ready. Yield, and continue in the next iteration of the event loop.
        self.wakeups.driver.wake();
    }

    fn send_queued_call(
        &mut self,
        now: Instant,
        backend: &PolicyBackend,
        call: QueuedCall,
        ticket: Ticket,
    ) {
        match call {
            QueuedCall::Slot(mut call) => {
                self.slots
                    .record_delayed_call(now, call.slot, &mut call.call);
                self.send_call(now, call, ticket);
            }
            QueuedCall::Query(caller) => {
                // The caller may have left.
                if let Err(Ok(ticket)) = caller.send(Ok(ticket)) {
                    backend.finish_call(now, ticket, CallEnd::Local);
                }
            }
        }
    }

    /// Fails a call that has expired in its queue. A renewal that has waited as new work moves to
    /// the queue of renewals instead, because its hold must not become uncertain for a newcomer.
    fn expire_queued_call(
        &mut self,
        now: Instant,
        backend: &Rc<PolicyBackend>,
        lane: Lane,
        call: QueuedCall,
    ) {
        let error_after = |waited| backend.queue_timeout_error(lane, now.saturating_sub(waited));
        match call {
            QueuedCall::Slot(call) if Lane::of(&call.call) != lane => {
                let entry = self.slots.get(call.slot);
                let hold_deadline = entry.and_then(|entry| entry.slot.hold_deadline());
                let expires_at = hold_deadline.map_or(now, Deadline::instant);
                self.queue_call(
                    now,
                    backend,
                    Lane::Renewal,
                    QueuedCall::Slot(call),
                    expires_at,
                );
                self.wakeups.driver.wake();
            }
            QueuedCall::Slot(call) => {
                let finished = SlotEvent::CallFinished {
                    call: call.id,
                    response: CallKind::of(&call.call).error_response(error_after(call.timeout)),
                };
                self.slots.push(call.slot, finished);
            }
            QueuedCall::Query(caller) => {
                // The caller may have left.
                drop(caller.send(Err(error_after(backend.call_timeout()))));
            }
        }
    }

    /// Polls the calls that have been woken or have timed out, and lets the slots handle the
    /// responses. A call that times out has an unknown outcome. Returns the time of the last
    /// response, or `now` if there was none.
    pub(crate) fn poll_calls(&mut self, mut now: Instant) -> Instant {
        for _ in 0..MAX_POLLS_PER_ITERATION {
            let overdue = self
                .calls
                .earliest_timeout()
                .filter(|(deadline, _)| *deadline <= now);
            let Some(key) = overdue.or_else(|| self.wakeups.ready_calls.lock().pop_front()) else {
                return now;
            };
            let Some(call) = self.calls.get_mut(key) else {
                continue;
            };

            // Poll an overdue call too, because its response may have arrived in the meantime.
            let response = match call.poll() {
                Poll::Ready(response) => response,
                Poll::Pending if overdue.is_some() => {
                    call.kind.error_response(call.backend.timeout_error())
                }
                Poll::Pending => continue,
            };

            now = self.clock.now();
            if let Some(call) = self.calls.remove(key) {
                let is_immediate = false;
                self.finish_call(now, call, response, is_immediate);
            }
            self.settle(now);
        }

        // More calls may be ready. Yield, and continue in the next iteration of the event loop.
        self.wakeups.driver.wake();
        now
    }

    /// Records a finished call in the metrics and the log, and queues the response for its slot.
    fn finish_call(
        &mut self,
        now: Instant,
        call: InFlightCall,
        response: CallResponse,
        is_immediate: bool,
    ) {
        let backend = &call.backend;
        let result = debug_log::summarize(&response);
        if let Err(error) = result {
            backend.last_error.replace(Some((now, error.clone())));
        }
        let end = match response {
            // Too few nodes of a quorum have responded in time.
            CallResponse::Abandon(Ok(AbandonResponse::Unsettled)) => CallEnd::TimedOut,
            _ => CallEnd::of(result.err(), is_immediate),
        };
        backend.finish_call(now, call.ticket, end);

        let error = result.err().map(BackendError::category);

        let elapsed = now.saturating_since(call.started_at);
        let operation = call.kind.operation();
        backend
            .shared
            .metrics
            .record_backend_call(operation, elapsed, error);
        if call.kind == CallKind::Renew {
            backend
                .shared
                .metrics
                .record_renewal(result.unwrap_or("error"));
        }
        if debug_log::is_enabled() {
            let key = self.slots.get(call.slot).map(|entry| &entry.key);
            debug_log::call(backend, key, operation, elapsed, result);
        }

        // Request a health check if this call contradicts the backend's known health: it failed on
        // a ready backend, or succeeded on an unready one. The supervisor then logs the cause once,
        // instead of every failed call logging it.
        let was_ready = backend.health.borrow().is_ready() != Some(false);
        let is_paused = matches!(
            &response,
            CallResponse::Acquire(Ok(AcquireResponse::Busy(busy)))
                if busy.reason == BusyReason::Recovering
        );
        // An overloaded server also lets some calls succeed, so a slow one shows no recovery.
        let is_slow = elapsed > backend.call_timeout() / SLOW_CALL_DIVISOR;
        let contradicts_health = if error.is_some() || is_paused {
            was_ready
        } else {
            !was_ready && !is_slow
        };
        if contradicts_health {
            backend.check_now.notify_one();
        }

        self.slots.push(
            call.slot,
            SlotEvent::CallFinished {
                call: call.id,
                response,
            },
        );
    }
}
