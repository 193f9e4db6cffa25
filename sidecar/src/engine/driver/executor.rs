//! Starts and polls backend calls, and queues their responses for the slots.

use std::{task::Poll, time::Duration};

use pawl_lock::{
    Instant,
    backend::RenewResponse,
    slot::{BackendCall, CallId, CallResponse, SlotEvent},
};

use crate::engine::{
    SlotId,
    state::{EngineState, calls::InFlight},
};

/// The maximum number of calls that the driver polls before it yields to other tasks on the thread.
const POLLS_PER_TURN: usize = 128;

impl EngineState {
    /// Starts a backend call and polls it once, so a backend that needs no server responds
    /// immediately.
    pub(crate) fn call(
        &mut self,
        now: Instant,
        slot: SlotId,
        id: CallId,
        call: BackendCall,
        limit: Duration,
    ) {
        let Some(entry) = self.slots.get(slot) else {
            return;
        };

        let deadline = now.saturating_add(limit);
        let mut call = self
            .calls
            .prepare((slot, id), &entry.service, call, now, deadline);

        if let Poll::Ready(answer) = call.poll() {
            self.answered(now, &call, answer);
        } else {
            self.calls.insert(call);
            self.timers.wake_by(deadline);
        }
    }

    /// Polls the calls that have been woken or have timed out, and lets the slots handle the
    /// responses. A call that times out has an unknown outcome. Returns the time of the last
    /// response, or `now` if there was none.
    pub(crate) fn poll_calls(&mut self, mut now: Instant) -> Instant {
        for _ in 0..POLLS_PER_TURN {
            let overdue = self.calls.first().filter(|(end, _)| *end <= now);
            let Some(key) = overdue.or_else(|| self.bell.calls.lock().pop_front()) else {
                return now;
            };
            let Some(call) = self.calls.get_mut(key) else {
                continue;
            };

            // Poll an overdue call too, because its response may have arrived in the meantime.
            let answer = match call.poll() {
                Poll::Ready(answer) => answer,
                Poll::Pending if overdue.is_some() => call.timed_out(),
                Poll::Pending => continue,
            };

            now = self.clock.now();
            if let Some(call) = self.calls.remove(key) {
                self.answered(now, &call, answer);
            }
            self.settle(now);
        }

        // More calls may be ready. Yield, and continue in the next iteration of the event loop.
        self.bell.engine.wake();
        now
    }

    /// Updates the metrics for a finished call, and queues the response for its slot.
    fn answered(&mut self, now: Instant, call: &InFlight, answer: CallResponse) {
        let service = &call.service;
        let error = match &answer {
            CallResponse::Acquire(Err(error))
            | CallResponse::Renew(Err(error))
            | CallResponse::Release(Err(error))
            | CallResponse::Abandon(Err(error)) => Some(error.category()),
            _ => None,
        };

        let took = now.saturating_since(call.start);
        service.metrics.called(call.operation, took, error);
        if let CallResponse::Renew(result) = &answer {
            service.metrics.renewed(match result {
                Ok(RenewResponse::Extended { .. }) => "extended",
                Ok(RenewResponse::NotOwner) => "not_owner",
                Err(_) => "error",
            });
        }

        // Request a health check if the result contradicts the last one. The supervisor then logs
        // the cause once, instead of every failed call logging it.
        let was_ready = service.health.borrow().is_ready() != Some(false);
        if error.is_some() == was_ready {
            service.check_now.notify_one();
        }

        self.slots.push(
            call.slot,
            SlotEvent::CallFinished {
                call: call.id,
                response: answer,
            },
        );
    }
}
