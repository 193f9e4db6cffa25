//! The loop that gives events to slots and carries out their actions.

use std::{rc::Rc, task::Poll, time::Duration};

use pawl_lock::{
    Instant, LeaseRef,
    slot::{Action, Call, CallId, Event, LeaseChange},
};

use super::{
    arena::Id,
    call::{self, Answered},
    slots::Holding,
    state::{EngineState, Stage},
    timers::Due,
};

impl EngineState {
    /// Gives the listed events to their slots and carries out the answers, until nothing is left to do. It ends, because
    /// each event leads to a bounded number of others.
    pub(super) fn settle(&mut self, now: Instant) {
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

    fn act(&mut self, now: Instant, slot: Id, action: Action) {
        match action {
            Action::Call { id, call, timeout } => self.call(now, slot, (id, call, timeout)),
            Action::Grant { waiter, grant } => self.granted(now, slot, waiter, &grant),
            Action::Refuse { waiter, refusal } => self.refused(slot, waiter, refusal),
            Action::RenewAnswer { id, result } => self.leases.renewed(id, result),
            Action::Lease { lease, change } => self.changed(now, slot, lease, change),
            Action::Confirmed { lease, answer } => {
                self.leases.confirmed(now, (slot, lease), answer);
            }
        }
    }

    /// Starts a call. One that ends at once is answered in this same step, without a task or a timer.
    fn call(&mut self, now: Instant, slot: Id, call: (CallId, Call, Duration)) {
        let Some(entry) = self.slots.get(slot) else {
            return;
        };
        let service = Rc::clone(&entry.service);
        let call = call::make(self.clock.clone(), service, slot, call, now);
        if let Poll::Ready(answered) = self.calls.start(call) {
            self.answered(now, answered);
        }
    }

    /// Takes the answer of a call.
    pub(super) fn answered(&mut self, now: Instant, answered: Answered) {
        answered.count(now);
        let Answered {
            slot, call, answer, ..
        } = answered;
        self.slots.push(slot, Event::CallAnswer { call, answer });
    }

    fn changed(&mut self, now: Instant, slot: Id, lease: LeaseRef, change: LeaseChange) {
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

    /// Does what is due at `now`. The caller settles.
    pub(super) fn tick(&mut self, now: Instant) {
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
