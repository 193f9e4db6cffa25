//! The table of slots, which holds the state machine of each key along with its users and queued
//! events.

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

/// A slot and the engine's bookkeeping for it.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) slot: Slot,
    pub(crate) key: Key,
    pub(crate) service: Rc<PolicyBackend>,
    /// The number of leases and waiters that use the slot.
    pub(crate) tally: Rc<Tally>,
    /// When the slot's next tick is scheduled. This is never later than the slot needs it.
    scheduled: Option<Instant>,
    /// Whether the slot had no users at its last cleanup. It ensures that
    /// [`SlotTable::handle_unused`] runs only once each time the last user leaves.
    is_resting: bool,
    /// Whether the slot is listed in [`PolicyBackend::spare_slots`].
    is_spare: bool,
}

/// Who holds a lease that a slot has granted.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Holding {
    /// An application, which knows the lease by this id.
    Lease(LeaseId),
    /// A multi-key waiter that is still waiting for other keys.
    Taken(WaiterId),
}

/// How long a lease is valid, combined across all of its keys.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Belief {
    /// The earliest deadline of the keys.
    pub(crate) deadline: Deadline,
    /// Whether the backend is unresponsive or failing for any of the keys.
    pub(crate) is_uncertain: bool,
}

/// All slots of the engine, and the queue of events for them.
#[derive(Debug)]
pub(crate) struct Slots {
    entries: SlotMap<SlotId, Entry>,
    /// The holder of each lease that a slot has granted. A lease without an entry has no holder.
    held: IdMap<(SlotId, LeaseRef), (Holding, LeaseCount)>,
    events: VecDeque<(SlotId, SlotEvent)>,
    /// Slots that a lease or a waiter has left, and that may therefore be unused.
    left: Vec<SlotId>,
    /// The policies whose retiring backend has no slots left and must be closed.
    emptied: Vec<PolicyName>,
    /// A random id, so that two processes never generate the same hold id.
    process: u64,
    /// The number of the most recent [`HoldIdGenerator`]. Each slot gets its own.
    last_hold_ids: u32,
    max: usize,
    bell: Arc<Wakeups>,
}

impl Slots {
    /// Creates an empty table with room for `max_slots` slots.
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

    /// Returns the slot of a key, and creates it if necessary. Fails if using the key would exceed
    /// the policy's `maxHeld` or the sidecar's key limit.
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

        // A new slot is needed. If there is no room, try to evict a spare one.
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

    /// Queues an event for every slot of a backend.
    pub(crate) fn push_all(&mut self, service: &PolicyBackend, event: impl Fn() -> SlotEvent) {
        for slot in service.slots.borrow().values() {
            self.push(*slot, event());
        }
    }

    /// Queues the release of a lease that has no holder, ahead of all other events.
    pub(crate) fn release_first(&mut self, slot: SlotId, lease: LeaseRef) {
        let confirm = false;
        let release = SlotEvent::Release { lease, confirm };
        self.events.push_front((slot, release));
    }

    /// Queues the release of a lease, and removes its holder.
    pub(crate) fn release(&mut self, slot: SlotId, lease: LeaseRef) {
        let confirm = false;
        self.push(slot, SlotEvent::Release { lease, confirm });
        self.unhold(slot, lease);
    }

    /// Delivers the next queued event to its slot, and appends the resulting actions to `actions`.
    /// Returns the slot's id, or `None` if the queue is empty.
    pub(crate) fn step(&mut self, now: Instant, actions: &mut Vec<SlotAction>) -> Option<SlotId> {
        let (id, event) = self.events.pop_front()?;
        if let Some(entry) = self.entries.get_mut(id) {
            entry.slot.handle(now, event, actions);
        }
        Some(id)
    }

    /// Queues the tick of a slot whose timer has fired.
    pub(crate) fn tick(&mut self, id: SlotId) {
        if let Some(entry) = self.entries.get_mut(id) {
            entry.scheduled = None;
            self.push(id, SlotEvent::Tick);
        }
    }

    /// Counts a waiter as a user of the slot until the returned guard is dropped.
    pub(crate) fn enter(&mut self, slot: SlotId) -> Option<WaiterCount> {
        let entry = self.get(slot)?;
        Some(entry.tally.add_waiter())
    }

    /// Stops counting a waiter, and schedules the slot for cleanup.
    pub(crate) fn leave(&mut self, slot: SlotId, waiter: WaiterCount) {
        drop(waiter);
        self.left.push(slot);
    }

    /// Sets the holder of a lease. If the lease had no holder before, it starts to count as a user
    /// of the slot.
    pub(crate) fn hold(&mut self, slot: SlotId, lease: LeaseRef, holding: Holding) {
        let Some(entry) = self.entries.get(slot) else {
            return;
        };

        self.held
            .entry((slot, lease))
            .and_modify(|(current, _)| *current = holding)
            .or_insert_with(|| (holding, entry.tally.add_lease()));
    }

    /// Removes the holder of a lease, if it has one, and schedules the slot for cleanup.
    pub(crate) fn unhold(&mut self, slot: SlotId, lease: LeaseRef) {
        if self.held.remove(&(slot, lease)).is_some() {
            self.left.push(slot);
        }
    }

    /// Returns who holds a lease that the slot has granted.
    pub(crate) fn holding(&self, slot: SlotId, lease: LeaseRef) -> Option<Holding> {
        self.held.get(&(slot, lease)).map(|(holding, _)| *holding)
    }

    /// Returns the validity of a lease at `now`, or `None` if any of its keys is no longer held.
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

    /// Records in each slot of a lease the expiry that is being reported to the owner (invariant:
    /// Reported expiries are binding).
    pub(crate) fn promise(&mut self, keys: &LeasedKeys, until: Deadline) {
        self.change(keys, |slot, lease| {
            slot.record_reported_expiry(lease, until)
        });
    }

    /// Calls `update` on the slot of each key of a lease. This bypasses the event queue.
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

    /// Handles a slot whose last user has left. The slot is drained if the sidecar is shutting down
    /// or its backend is retiring, and becomes spare otherwise.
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

    /// Evicts the slot that has been spare the longest, if there is one. If that slot still has
    /// work at the backend, such as a retained hold, it is told to release the hold instead of
    /// being dropped.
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
                // The slot has no hold or pending call. It only remembers that the key was used
                // recently.
                self.drop_slot(id, timers);
            } else {
                // A slot releases a retained hold immediately when another sidecar wants the key,
                // so simulate that event.
                let wanted = RemoteWaiter {
                    mode: LockMode::Exclusive,
                    age: Duration::ZERO,
                };
                self.push(id, SlotEvent::Wanted(wanted));
            }
            return;
        }
    }

    /// Cleans up the next slot that a lease or a waiter has left. Returns `false` if there is none.
    pub(crate) fn tidy_left(&mut self, timers: &mut Timers, is_draining: bool) -> bool {
        let Some(id) = self.left.pop() else {
            return false;
        };
        self.tidy(id, timers, is_draining);
        true
    }

    /// Brings the bookkeeping of a slot up to date. Drops the slot if it has nothing left to do.
    /// Otherwise calls [`Self::handle_unused`] if its last user has just left, and schedules its
    /// next tick.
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

        // A tick that is scheduled too early can stay. Its only effect is to schedule the right
        // one.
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

        // The spare list still contains this id. Purge stale ids once they make up most of the
        // list.
        if entry.is_spare {
            let mut spare = service.spare.borrow_mut();
            if spare.len() > 2 * service.slots.borrow().len() + 16 {
                spare.retain(|id| self.entries.contains_key(*id));
            }
        }

        self.note_emptied(service);
    }

    /// Queues a backend for [`Self::take_emptied`] if it is retiring and has no slots left.
    pub(crate) fn note_emptied(&mut self, service: &PolicyBackend) {
        if service.is_retiring.get() && service.slots.borrow().is_empty() {
            self.emptied.push(service.settings().name.clone());
            self.bell.engine.wake();
        }
    }

    /// Takes the names of the policies whose backend is retiring and has no slots left.
    pub(crate) fn take_emptied(&mut self) -> Vec<PolicyName> {
        std::mem::take(&mut self.emptied)
    }
}

#[cfg(test)]
impl Slots {
    /// Returns the number of leases that have a holder.
    pub(crate) fn holder_count(&self) -> usize {
        self.held.len()
    }

    /// Returns the sizes of all collections, for tests that check for leaks.
    pub(crate) fn sizes(&self) -> Vec<usize> {
        vec![
            self.entries.capacity(),
            self.held.capacity(),
            self.left.capacity(),
            self.events.capacity(),
        ]
    }
}
