//! The loop that delivers events to the slots and executes the actions that they return.

use pawl_lock::{
    Instant, LeaseRef,
    slot::{LeaseChange, SlotAction},
};

use crate::engine::{
    SlotId,
    state::{EngineState, Stage, slots::Holding, timers::Due},
};

impl EngineState {
    /// Delivers the queued events to their slots and executes the resulting actions, until the
    /// queue is empty. The loop terminates because each event causes only a bounded number of
    /// further events.
    pub(crate) fn settle(&mut self, now: Instant) {
        let is_draining = self.is_draining();
        let mut actions = std::mem::take(&mut self.actions);

        loop {
            let Some(id) = self.slots.step(now, &mut actions) else {
                if self.slots.tidy_left(&mut self.timers, is_draining) {
                    continue;
                }
                break;
            };

            for action in actions.drain(..) {
                self.act(now, id, action);
            }
            self.slots.tidy(id, &mut self.timers, is_draining);
        }

        self.actions = actions;
    }

    fn act(&mut self, now: Instant, slot: SlotId, action: SlotAction) {
        match action {
            SlotAction::Call { id, call, timeout } => self.call(now, slot, id, call, timeout),
            SlotAction::Grant { waiter, grant } => self.granted(now, slot, waiter, &grant),
            SlotAction::Refuse { waiter, refusal } => self.refused(slot, waiter, refusal),
            SlotAction::RenewFinished { id, result } => self.leases.renewed(id, result),
            SlotAction::LeaseChanged { lease, change } => self.changed(now, slot, lease, change),
            SlotAction::Confirmed { lease, result } => {
                self.leases.confirmed(now, (slot, lease), result);
            }
            SlotAction::RetentionEnded { is_reused } => {
                if let Some(entry) = self.slots.get(slot) {
                    entry.service.retention.borrow_mut().count(is_reused);
                }
            }
        }
    }

    fn changed(&mut self, now: Instant, slot: SlotId, lease: LeaseRef, change: LeaseChange) {
        match (self.slots.holding(slot, lease), change) {
            (Some(Holding::Lease(id)), LeaseChange::Lost(reason)) => {
                self.lost(now, id, (slot, lease), reason);
            }
            (Some(Holding::Lease(id)), LeaseChange::Renewed { .. } | LeaseChange::Uncertain) => {
                self.publish(now, id);
            }
            (Some(Holding::Taken(waiter)), LeaseChange::Lost(reason)) => {
                self.taken_was_lost(waiter, (slot, lease), reason);
            }
            (Some(Holding::Taken(_)), LeaseChange::Renewed { .. } | LeaseChange::Uncertain)
            | (None, _) => {}
        }
    }

    /// Fires the timers that are due at `now`. The caller must call [`Self::settle`] afterwards.
    pub(crate) fn tick(&mut self, now: Instant) {
        while let Some(due) = self.timers.take_due(now) {
            match due {
                Due::Slot(id) => self.slots.tick(id),
                Due::Taken(waiter) => self.keep_taken(now, waiter),
                Due::Switch(policy) => self.end_switch(now, &policy),
                Due::Drain => self.end_leases(),
                Due::Stop => self.stage = Stage::Stopped,
            }
        }
    }
}
