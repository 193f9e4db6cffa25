//! Keeps a hold at the backend after its slot has given it up, because the response to a break ends
//! with the hold. To the slot, the release is only a slow call.

use pawl_lock::{Instant, slot::BackendCall};

use crate::engine::{
    SlotId,
    calls::{call::RequestedCall, executor::CallingSlots},
    state::EngineState,
    timers::TimerKind,
};

/// Until when a slot's release has to wait.
#[derive(Debug, Default)]
pub(crate) struct PostponedRelease {
    until: Instant,
    /// The release or the abandon call, once the slot has requested it.
    call: Option<RequestedCall>,
}

impl EngineState {
    /// Sends no release of the slot before `until`, which replaces that of an earlier call.
    pub(crate) fn postpone_release(&mut self, slot: SlotId, until: Instant) {
        let postponed = self.postponed_releases.entry(slot).or_default();
        let previous = std::mem::replace(&mut postponed.until, until);
        self.timers.cancel(previous, TimerKind::ResumeRelease(slot));
        self.timers.set(until, TimerKind::ResumeRelease(slot));
    }

    /// Starts the call that a slot has requested, unless it is a release that has to wait.
    pub(crate) fn start_or_postpone_call(&mut self, now: Instant, call: RequestedCall) {
        if matches!(call.call, BackendCall::Release(_) | BackendCall::Abandon(_))
            && let Some(postponed) = self.postponed_releases.get_mut(&call.slot)
        {
            postponed.call = Some(call);
        } else {
            self.start_call(now, call);
        }
    }

    /// Ends the postponement, and starts the release if the slot has requested one meanwhile.
    pub(crate) fn resume_release(&mut self, now: Instant, slot: SlotId) {
        let postponed = self.postponed_releases.remove(&slot);
        if let Some(mut call) = postponed.and_then(|postponed| postponed.call) {
            self.slots.record_delayed_call(now, slot, &mut call.call);
            self.start_call(now, call);
        }
    }
}
