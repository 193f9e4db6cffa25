//! The slots: one state machine for each key, with its users and its pending events.

use std::{collections::VecDeque, rc::Rc, sync::Arc, time::Duration};

use pawl_lock::{
    Deadline, Instant, Key, LeaseRef, LossReason, PolicyName,
    backend::RemoteWaiter,
    lease::{LeaseState, LockMode},
    name::HoldIdGenerator,
    slot::{Slot, SlotAction, SlotEvent, WaiterId},
};
use slotmap::SlotMap;

use super::{
    lease_table::LeasedKeys,
    mailbox::Wakeups,
    policy_backend::PolicyBackend,
    slot_usage::{LeaseCount, Tally, WaiterCount},
    timers::{Due, Timers},
};
use crate::engine::{EngineError, IdMap, LeaseId, Limit, SlotId};

/// A slot and its place in the engine.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) slot: Slot,
    pub(crate) key: Key,
    pub(crate) service: Rc<PolicyBackend>,
    /// The number of leases and waiters that use it.
    pub(crate) tally: Rc<Tally>,
    /// The instant of its scheduled tick; never later than the slot needs it.
    scheduled: Option<Instant>,
    /// Whether its last user has left, and [`Slots::rest`] was called for that.
    is_resting: bool,
    /// Whether it is in [`PolicyBackend::spare`].
    is_spare: bool,
}

/// The owner of a slot's lease.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Holding {
    /// An application's lease.
    Lease(LeaseId),
    /// A waiter that still waits for other keys.
    Taken(WaiterId),
}

/// The state of a lease over all its keys.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Belief {
    /// The earliest deadline of its keys.
    pub(crate) deadline: Deadline,
    /// Whether the backend is silent or failing for any of its keys.
    pub(crate) is_uncertain: bool,
}

/// Every slot of the engine.
#[derive(Debug)]
pub(crate) struct Slots {
    entries: SlotMap<SlotId, Entry>,
    /// The owners of the slots' leases. A lease without an entry has no owner.
    held: IdMap<(SlotId, LeaseRef), (Holding, LeaseCount)>,
    events: VecDeque<(SlotId, SlotEvent)>,
    /// Slots that lost a lease or a waiter, and may have no user left.
    left: Vec<SlotId>,
    /// Policies whose retiring service has lost its last slot, and must be closed.
    emptied: Vec<PolicyName>,
    /// Random, so that two processes never create the same hold id.
    process: u64,
    last_hold_ids: u32,
    max: usize,
    bell: Arc<Wakeups>,
}

impl Slots {
    /// An empty set with room for `max` slots.
    pub(crate) fn new(max: usize, bell: Arc<Wakeups>) -> Self {
        Self {
            entries: SlotMap::new(),
            held: IdMap::default(),
            events: VecDeque::new(),
            left: Vec::new(),
            emptied: Vec::new(),
            process: rand::random(),
            last_hold_ids: 0,
            max,
            bell,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn get(&self, id: SlotId) -> Option<&Entry> {
        self.entries.get(id)
    }

    pub(crate) fn ids(&self) -> Vec<SlotId> {
        self.entries.keys().collect()
    }

    /// The slot of a key. It is created if it is missing, within the limits of the policy and of the sidecar.
    pub(crate) fn place(
        &mut self,
        service: &Rc<PolicyBackend>,
        key: Key,
        timers: &mut Timers,
    ) -> Result<SlotId, EngineError> {
        let known = service.slots.borrow().get(&key).copied();
        let is_active = known
            .and_then(|id| self.get(id))
            .is_some_and(|entry| !entry.tally.is_unused());
        let max_held = service.settings.borrow().max_held as usize;
        if !is_active && service.active.get() >= max_held {
            return Err(EngineError::at_limit(Limit::MaxHeld, max_held));
        }
        if let Some(id) = known {
            return Ok(id);
        }
        if service.slots.borrow().len() >= max_held || self.len() >= self.max {
            self.drop_spare(service, timers);
        }
        if self.len() >= self.max {
            return Err(EngineError::at_limit(Limit::Keys, self.max));
        }
        Ok(self.add(service, key))
    }

    fn add(&mut self, service: &Rc<PolicyBackend>, key: Key) -> SlotId {
        self.last_hold_ids = self.last_hold_ids.wrapping_add(1);
        let ids = HoldIdGenerator::new(self.process, self.last_hold_ids);
        let id = self.entries.insert(Entry {
            slot: Slot::new(key.clone(), service.terms(), ids),
            key: key.clone(),
            service: Rc::clone(service),
            tally: Tally::new(Rc::clone(service)),
            scheduled: None,
            is_resting: false,
            is_spare: false,
        });
        service.slots.borrow_mut().insert(key, id);
        service.note_use();
        id
    }

    /// Queues an event for a slot.
    pub(crate) fn push(&mut self, slot: SlotId, event: SlotEvent) {
        self.events.push_back((slot, event));
    }

    /// Queues an event for each slot of a service.
    pub(crate) fn push_all(&mut self, service: &PolicyBackend, event: impl Fn() -> SlotEvent) {
        for slot in service.slots.borrow().values() {
            self.push(*slot, event());
        }
    }

    /// Queues the release of a lease without an owner, before all other events.
    pub(crate) fn release_first(&mut self, slot: SlotId, lease: LeaseRef) {
        let confirm = false;
        let release = SlotEvent::Release { lease, confirm };
        self.events.push_front((slot, release));
    }

    /// Queues the release of a key, and removes the lease from the count.
    pub(crate) fn release(&mut self, slot: SlotId, lease: LeaseRef) {
        let confirm = false;
        self.push(slot, SlotEvent::Release { lease, confirm });
        self.unhold(slot, lease);
    }

    /// Passes the first queued event to its slot, and adds the slot's actions to `actions`. Returns `None` if no event
    /// is queued.
    pub(crate) fn step(&mut self, now: Instant, actions: &mut Vec<SlotAction>) -> Option<SlotId> {
        let (id, event) = self.events.pop_front()?;
        if let Some(entry) = self.entries.get_mut(id) {
            entry.slot.handle(now, event, actions);
        }
        Some(id)
    }

    /// Queues the tick that was scheduled for a slot.
    pub(crate) fn tick(&mut self, id: SlotId) {
        if let Some(entry) = self.entries.get_mut(id) {
            entry.scheduled = None;
            self.push(id, SlotEvent::Tick);
        }
    }

    /// Counts a waiter for as long as the returned value lives.
    pub(crate) fn enter(&mut self, slot: SlotId) -> Option<WaiterCount> {
        let entry = self.get(slot)?;
        Some(entry.tally.add_waiter())
    }

    /// Removes a waiter from the count.
    pub(crate) fn leave(&mut self, slot: SlotId, waiter: WaiterCount) {
        drop(waiter);
        self.left.push(slot);
    }

    /// Sets the owner of a slot's lease, and counts the lease if it had none.
    pub(crate) fn hold(&mut self, slot: SlotId, lease: LeaseRef, holding: Holding) {
        let Some(entry) = self.entries.get(slot) else {
            return;
        };
        self.held
            .entry((slot, lease))
            .and_modify(|held| held.0 = holding)
            .or_insert_with(|| (holding, entry.tally.add_lease()));
    }

    /// Removes a lease from the count, if it has an owner.
    pub(crate) fn unhold(&mut self, slot: SlotId, lease: LeaseRef) {
        if self.held.remove(&(slot, lease)).is_some() {
            self.left.push(slot);
        }
    }

    /// The owner of a slot's lease.
    pub(crate) fn holding(&self, slot: SlotId, lease: LeaseRef) -> Option<Holding> {
        self.held.get(&(slot, lease)).map(|(holding, _)| *holding)
    }

    /// The state of a lease at `now`. Returns `None` if any of its keys is lost.
    pub(crate) fn belief(&self, now: Instant, keys: &LeasedKeys) -> Option<Belief> {
        let mut whole: Option<Belief> = None;
        for leased in keys.as_slice() {
            let view = self.get(leased.slot)?.slot.lease(now, leased.lease)?;
            let is_uncertain = match view.state {
                LeaseState::Held => false,
                LeaseState::Uncertain => true,
                LeaseState::Lost(_) | LeaseState::Released => return None,
            };
            let so_far = whole.get_or_insert(Belief {
                deadline: view.deadline,
                is_uncertain,
            });
            so_far.deadline = so_far.deadline.min(view.deadline);
            so_far.is_uncertain |= is_uncertain;
        }
        whole
    }

    /// Records at each key of a lease the deadline that its owner receives (law 13).
    pub(crate) fn promise(&mut self, keys: &LeasedKeys, until: Deadline) {
        self.change(keys, |slot, lease| {
            slot.record_reported_expiry(lease, until)
        });
    }

    /// Changes a lease at each of its slots, without an event.
    pub(crate) fn change(
        &mut self,
        keys: &LeasedKeys,
        mut change: impl FnMut(&mut Slot, LeaseRef),
    ) {
        for leased in keys.as_slice() {
            if let Some(entry) = self.entries.get_mut(leased.slot) {
                change(&mut entry.slot, leased.lease);
            }
        }
    }

    /// Handles a slot without users: its hold becomes spare, or is drained if the sidecar shuts down or the policy was
    /// removed.
    fn rest(&mut self, id: SlotId, is_draining: bool) {
        let Some(entry) = self.entries.get_mut(id) else {
            return;
        };
        let service = &entry.service;
        if is_draining {
            self.push(id, SlotEvent::Drain(LossReason::Draining));
        } else if service.is_retiring.get() {
            self.push(id, SlotEvent::Drain(LossReason::PolicyRemoved));
        } else if !entry.is_spare {
            entry.is_spare = true;
            service.spare.borrow_mut().push_back(id);
        }
    }

    /// Drops the slot that has been spare for the longest time, if there is one, or releases its hold.
    fn drop_spare(&mut self, service: &PolicyBackend, timers: &mut Timers) {
        loop {
            let Some(id) = service.spare.borrow_mut().pop_front() else {
                return;
            };
            let Some(entry) = self.entries.get_mut(id) else {
                continue;
            };
            entry.is_spare = false;
            if !entry.tally.is_unused() {
                continue;
            }
            if entry.slot.is_unused() {
                // It only remembers that the key was used.
                self.drop_slot(id, timers);
            } else {
                // A retained hold ends at once when another sidecar wants the key. The same event ends it here.
                let wanted = RemoteWaiter {
                    mode: LockMode::Exclusive,
                    age: Duration::ZERO,
                };
                self.push(id, SlotEvent::Wanted(wanted));
            }
            return;
        }
    }

    /// Tidies the next slot that lost a user outside of an event. Returns `false` if there are none left.
    pub(crate) fn tidy_left(&mut self, timers: &mut Timers, is_draining: bool) -> bool {
        let Some(id) = self.left.pop() else {
            return false;
        };
        self.tidy(id, timers, is_draining);
        true
    }

    /// Drops a slot that has nothing to do, calls [`Slots::rest`] when its last user has left, and schedules the next
    /// tick. A tick that is scheduled too early is kept: it has no effect except to schedule the right one.
    pub(crate) fn tidy(&mut self, id: SlotId, timers: &mut Timers, is_draining: bool) {
        let Some(entry) = self.entries.get_mut(id) else {
            return;
        };
        let is_unused = entry.tally.is_unused();
        if is_unused && entry.slot.is_idle() {
            self.drop_slot(id, timers);
            return;
        }
        let was_resting = std::mem::replace(&mut entry.is_resting, is_unused);
        if is_unused && !was_resting {
            self.rest(id, is_draining);
        }
        let Some(entry) = self.entries.get_mut(id) else {
            return;
        };
        let Some(wake) = entry.slot.next_wake() else {
            return;
        };
        if entry.scheduled.is_some_and(|scheduled| scheduled <= wake) {
            return;
        }
        if let Some(late) = entry.scheduled.replace(wake) {
            timers.cancel(late, Due::Slot(id));
        }
        timers.set(wake, Due::Slot(id));
    }

    fn drop_slot(&mut self, id: SlotId, timers: &mut Timers) {
        let Some(entry) = self.entries.remove(id) else {
            return;
        };
        if let Some(scheduled) = entry.scheduled {
            timers.cancel(scheduled, Due::Slot(id));
        }
        let service = &entry.service;
        service.slots.borrow_mut().remove(&entry.key);
        if entry.is_spare {
            let mut spare = service.spare.borrow_mut();
            if spare.len() > 2 * service.slots.borrow().len() + 16 {
                spare.retain(|id| self.entries.contains_key(*id));
            }
        }
        self.note_emptied(service);
    }

    /// Queues a retiring service for [`Slots::take_emptied`] once its last slot is dropped.
    pub(crate) fn note_emptied(&mut self, service: &PolicyBackend) {
        if service.is_retiring.get() && service.slots.borrow().is_empty() {
            self.emptied.push(service.settings().name.clone());
            self.bell.engine.wake();
        }
    }

    /// The policies whose service must be closed, because it is retiring and has no slot.
    pub(crate) fn take_emptied(&mut self) -> Vec<PolicyName> {
        std::mem::take(&mut self.emptied)
    }
}

#[cfg(test)]
impl Slots {
    /// The number of leases with an owner.
    pub(crate) fn held(&self) -> usize {
        self.held.len()
    }

    /// The sizes of all collections, for tests that check for growth.
    pub(crate) fn sizes(&self) -> Vec<usize> {
        vec![
            self.entries.capacity(),
            self.held.capacity(),
            self.left.capacity(),
            self.events.capacity(),
        ]
    }
}
