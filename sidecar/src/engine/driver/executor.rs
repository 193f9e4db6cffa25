//! Starts and polls backend calls, and hands their responses to the slots.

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

/// The calls that are polled in one turn, before other tasks of the thread run.
const POLLS_PER_TURN: usize = 128;

impl EngineState {
    /// Starts a call. A backend that needs no server answers in this same step.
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

    /// Polls the calls that were woken or have reached their timeout, and settles their answers. A timeout has an unknown
    /// outcome. Returns the instant of the last answer, or `now`.
    pub(crate) fn poll_calls(&mut self, mut now: Instant) -> Instant {
        for _ in 0..POLLS_PER_TURN {
            let overdue = self.calls.first().filter(|(end, _)| *end <= now);
            let Some(key) = overdue.or_else(|| self.bell.calls.lock().pop_front()) else {
                return now;
            };
            let Some(call) = self.calls.get_mut(key) else {
                continue;
            };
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
        self.bell.engine.wake();
        now
    }

    /// Counts a call, and lists its answer for its slot. If it failed, asks the keeper to check the backend: the keeper logs
    /// the cause once, not for each call.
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
        let was_ready = service.health.borrow().is_ready() != Some(false);
        if error.is_some() == was_ready {
            service.check_now.notify_one();
        }
        let (slot, call) = (call.slot, call.id);
        self.slots.push(
            slot,
            SlotEvent::CallFinished {
                call,
                response: answer,
            },
        );
    }
}
