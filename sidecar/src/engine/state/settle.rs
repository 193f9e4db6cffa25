//! The loop that delivers events to the slots and executes the actions that they return.

use std::rc::Rc;

use pawl_lock::{
    Instant, LeaseRef,
    slot::{LeaseChange, SlotAction},
};

use super::{EngineLifecycle, EngineState};
use crate::engine::{SlotId, calls::call::RequestedCall, slots::LeaseHolder, timers::TimerKind};

/// The maximum number of timers that the driver fires before it yields to other tasks on the
/// thread. This is more than the number of calls that it polls, so that under load due renewals
/// wait in the call queue, where they are ordered by urgency.
const MAX_TIMERS_PER_ITERATION: usize = 512;

impl EngineState {
    /// Delivers the queued events to their slots and executes the resulting actions, until the
    /// queue is empty. The loop terminates because each event causes only a bounded number of
    /// further events.
    pub(crate) fn settle(&mut self, now: Instant) {
        let is_draining = self.is_draining();
        let mut actions = std::mem::take(&mut self.actions);

        loop {
            let Some(id) = self.slots.handle_next_event(now, &mut actions) else {
                if self.slots.clean_up_next(&mut self.timers, is_draining) {
                    continue;
                }
                break;
            };

            for action in actions.drain(..) {
                self.execute_action(now, id, action);
            }
            self.slots.clean_up(id, &mut self.timers, is_draining);
        }

        self.actions = actions;
    }

    fn execute_action(&mut self, now: Instant, slot: SlotId, action: SlotAction) {
        match action {
            SlotAction::Call { id, call, timeout } => {
                let call = RequestedCall {
                    slot,
                    id,
                    call,
                    timeout,
                };
                self.start_call(now, call);
            }
            SlotAction::Grant { waiter, grant } => self.handle_grant(now, slot, waiter, &grant),
            SlotAction::Refuse { waiter, refusal } => {
                self.handle_refusal(now, slot, waiter, refusal);
            }
            SlotAction::RenewFinished { id, result } => self.leases.finish_renewal(id, result),
            SlotAction::LeaseChanged { lease, change } => {
                self.handle_lease_change(now, slot, lease, change);
            }
            SlotAction::RetentionEnded { is_reused } => {
                if let Some(entry) = self.slots.get(slot) {
                    entry.backend.slots.retention.borrow_mut().record(is_reused);
                }
            }
        }
    }

    /// Starts the call that a slot has requested.
    fn start_call(&mut self, now: Instant, call: RequestedCall) {
        let Some(entry) = self.slots.get(call.slot) else {
            return;
        };

        let client = Rc::clone(&entry.backend.client);
        if let Some(at) = self
            .calls
            .start_slot_call(now, &client, call, &mut self.slots)
        {
            self.timers.wake_by(at);
        }
    }

    fn handle_lease_change(
        &mut self,
        now: Instant,
        slot: SlotId,
        lease: LeaseRef,
        change: LeaseChange,
    ) {
        match (self.slots.holder(slot, lease), change) {
            (Some(LeaseHolder::Application(id)), LeaseChange::Lost(reason)) => {
                self.handle_lease_key_lost(now, id, (slot, lease), reason);
            }
            (
                Some(LeaseHolder::Application(id)),
                LeaseChange::Renewed { .. } | LeaseChange::Uncertain,
            ) => {
                self.publish_lease_state(now, id);
                self.record_hold_renewal(now, &id);
            }
            (Some(LeaseHolder::Waiter(waiter)), LeaseChange::Lost(reason)) => {
                self.handle_waiter_key_lost(waiter, (slot, lease), reason);
            }
            (
                Some(LeaseHolder::Waiter(_)),
                LeaseChange::Renewed { .. } | LeaseChange::Uncertain,
            )
            | (None, _) => {}
        }
    }

    /// Fires timers that are due at `now`. If there are many, some stay due for the next iteration
    /// of the event loop. The caller must call [`Self::settle`] afterwards.
    pub(crate) fn fire_timers(&mut self, now: Instant) {
        for _ in 0..MAX_TIMERS_PER_ITERATION {
            let Some(timer) = self.timers.take_due(now) else {
                return;
            };
            match timer {
                TimerKind::SlotTick(id) => self.slots.push_tick(id),
                TimerKind::RenewAcquiredKeys(waiter) => self.renew_acquired_keys(now, waiter),
                TimerKind::WithdrawalTimeout(policy) => {
                    self.handle_withdrawal_timeout(now, &policy);
                }
                TimerKind::DrainGraceExpired => self.shut_down_slots(now),
                TimerKind::DrainReleaseTimeout => self.lifecycle = EngineLifecycle::Stopped,
            }
        }
    }
}
