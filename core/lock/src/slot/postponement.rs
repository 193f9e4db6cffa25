//! Holds back the call that ends a hold (rule: Postponed releases).

use std::time::Duration;

use super::{BackendCall, CallId, Slot, SlotAction};
use crate::time::Instant;

/// Until when the slot's hold has to stay at the backend.
#[derive(Clone, Debug, Default)]
pub(super) struct Postponement {
    pub(super) until: Instant,
    /// The release or abandon call that waits, with its timeout. It counts as in flight.
    call: Option<Box<(CallId, BackendCall, Duration)>>,
}

impl Postponement {
    /// Returns when the waiting call is due, if there is one.
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.call.is_some().then_some(self.until)
    }
}

impl Slot {
    /// Passes a call to the driver, unless it ends a hold that has to stay.
    pub(super) fn send_or_postpone(
        &mut self,
        now: Instant,
        id: CallId,
        call: BackendCall,
        timeout: Duration,
        actions: &mut Vec<SlotAction>,
    ) {
        let ends_hold = matches!(call, BackendCall::Release(_) | BackendCall::Abandon(_));
        if ends_hold && now < self.postponement.until {
            self.postponement.call = Some(Box::new((id, call, timeout)));
        } else {
            actions.push(SlotAction::Call { id, call, timeout });
        }
    }

    /// Passes the postponed call to the driver once it is due.
    pub(super) fn resume_release(&mut self, now: Instant, actions: &mut Vec<SlotAction>) {
        let Postponement { until, call } = &mut self.postponement;
        if let Some(postponed) = call.take_if(|_| *until <= now) {
            let (id, mut call, timeout) = *postponed;
            self.record_delayed_call(now, &mut call);
            actions.push(SlotAction::Call { id, call, timeout });
        }
    }
}
