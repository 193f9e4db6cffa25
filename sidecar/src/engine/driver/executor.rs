//! Starts and polls backend calls, and queues their responses for the slots.

use std::{task::Poll, time::Duration};

use pawl_lock::{
    BackendError, Instant,
    slot::{BackendCall, CallId, CallResponse, SlotEvent},
};

use crate::engine::{
    SlotId, debug_log,
    state::{EngineState, calls::InFlightCall},
};
use crate::metrics::BackendOperation;

/// The maximum number of calls that the driver polls before it yields to other tasks on the thread.
const MAX_POLLS_PER_ITERATION: usize = 128;

impl EngineState {
    /// Starts a backend call and polls it once, so a backend that needs no server responds
    /// immediately.
    pub(crate) fn start_call(
        &mut self,
        now: Instant,
        slot: SlotId,
        id: CallId,
        call: BackendCall,
        timeout: Duration,
    ) {
        let Some(entry) = self.slots.get(slot) else {
            return;
        };

        let deadline = now.saturating_add(timeout);
        let mut call = self
            .calls
            .prepare((slot, id), &entry.backend, call, now, deadline);

        if let Poll::Ready(response) = call.poll() {
            self.finish_call(now, &call, response);
        } else {
            self.calls.insert(call);
            self.timers.wake_by(deadline);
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
                Poll::Pending if overdue.is_some() => call.timeout_response(),
                Poll::Pending => continue,
            };

            now = self.clock.now();
            if let Some(call) = self.calls.remove(key) {
                self.finish_call(now, &call, response);
            }
            self.settle(now);
        }

        // More calls may be ready. Yield, and continue in the next iteration of the event loop.
        self.wakeups.driver.wake();
        now
    }

    /// Records a finished call in the metrics and the log, and queues the response for its slot.
    fn finish_call(&mut self, now: Instant, call: &InFlightCall, response: CallResponse) {
        let backend = &call.backend;
        let result = debug_log::summarize(&response);
        let error = result.err().map(BackendError::category);

        let elapsed = now.saturating_since(call.started_at);
        backend
            .metrics
            .record_backend_call(call.operation, elapsed, error);
        if call.operation == BackendOperation::Renew {
            backend.metrics.record_renewal(result.unwrap_or("error"));
        }
        if debug_log::is_enabled() {
            let key = self.slots.get(call.slot).map(|entry| &entry.key);
            debug_log::call(backend, key, call.operation, elapsed, result);
        }

        // Request a health check if this call contradicts the backend's known health: it failed on
        // a ready backend, or succeeded on an unready one. The supervisor then logs the cause once,
        // instead of every failed call logging it.
        let was_ready = backend.health.borrow().is_ready() != Some(false);
        if error.is_some() == was_ready {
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
