//! The table of slots, which holds the state machine of each key along with its queued events and
//! its *users*: the leases and waiters of the key.

use std::{cell::Cell, collections::VecDeque, rc::Rc, sync::Arc, time::Duration};

use pawl_lock::{
    Deadline, HoldId, Instant, Key, LeaseRef, LossReason, PolicyName,
    backend::RemoteWaiter,
    breaks::BreakWrite,
    lease::{LeaseState, LockMode},
    name::HoldIdGenerator,
    slot::{BackendCall, CallId, CallResponse, Slot, SlotAction, SlotEvent, WaiterId},
};
use slotmap::SlotMap;

use super::{
    EngineError, IdMap, LeaseId, LimitKind, SlotId,
    backend::PolicyBackend,
    calls::executor::CallingSlots,
    timers::{TimerKind, TimerQueue},
    wakeups::Wakeups,
};
use leased_keys::LeasedKeys;
use usage::{LeaseGuard, SlotUsage, WaiterGuard};

pub(super) mod broadcasts;
pub(super) mod debug_log;
pub(super) mod leased_keys;
pub(super) mod usage;

/// How many ids the spare list may have beyond twice the number of slots before stale ids are
/// purged. This keeps short lists from being purged constantly.
const SPARE_LIST_SLACK: usize = 16;

/// A slot and the engine's bookkeeping for it.
#[derive(Debug)]
pub(crate) struct SlotEntry {
    pub(crate) slot: Slot,
    pub(crate) key: Key,
    pub(crate) backend: Rc<PolicyBackend>,
    /// The number of leases and waiters that use the slot.
    pub(crate) usage: Rc<SlotUsage>,
    /// If the key is a gate, when one of its waiters should next look at the permits.
    pub(crate) observe_permits_at: Cell<Instant>,
    /// The latest responses to requests to break a lease, newest first.
    break_responses: Vec<BreakWrite>,
    /// When the slot's next tick is scheduled. This is never later than the slot needs it.
    next_tick: Option<Instant>,
    /// Whether the slot had no users at its last cleanup. It ensures that
    /// [`SlotTable::handle_unused`] runs only once each time the last user leaves.
    had_no_users: bool,
    /// Whether the slot is listed in [`SlotIndex::spare`](super::backend::SlotIndex::spare) as a candidate for eviction.
    is_spare: bool,
}

/// Who holds a lease that a slot has granted.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LeaseHolder {
    /// An application, which knows the lease by this id.
    Application(LeaseId),
    /// A multi-key waiter that is still waiting for other keys.
    Waiter(WaiterId),
}

/// How long a lease is valid, combined across all of its keys.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseValidity {
    /// The earliest deadline of the keys.
    pub(crate) deadline: Deadline,
    /// Whether the backend is unresponsive or failing for any of the keys.
    pub(crate) is_uncertain: bool,
}

/// All slots of the engine, and the queue of events for them.
#[derive(Debug)]
pub(crate) struct SlotTable {
    entries: SlotMap<SlotId, SlotEntry>,
    /// The holder of each lease that a slot has granted. A lease without an entry has no holder.
    holders: IdMap<(SlotId, LeaseRef), (LeaseHolder, LeaseGuard)>,
    events: VecDeque<(SlotId, SlotEvent)>,
    /// Slots that a lease or a waiter has left, and that may therefore be unused.
    needs_cleanup: Vec<SlotId>,
    /// The policies whose retiring backend has no slots left and must be closed.
    emptied_policies: Vec<PolicyName>,
    /// A random id, so that two processes never generate the same hold id.
    process_id: u64,
    /// Makes the hold ids unpredictable.
    id_secret: [u8; 16],
    /// The number of the most recent [`HoldIdGenerator`]. Each slot gets its own.
    last_generator_id: u32,
    max_slots: usize,
    wakeups: Arc<Wakeups>,
}

impl SlotEntry {
    /// Like [`Slot::handle`], but also logs the event and its actions.
    #[cold]
    fn handle_and_log(&mut self, now: Instant, event: SlotEvent, actions: &mut Vec<SlotAction>) {
        debug_log::event(self, now, &event);
        let new_waiter = match &event {
            SlotEvent::Acquire(request) => Some(request.waiter),
            _ => None,
        };

        let first_action = actions.len();
        self.slot.handle(now, event, actions);

        for action in &actions[first_action..] {
            debug_log::action(self, now, action);
        }
        if let Some(waiter) = new_waiter {
            debug_log::queue_position(self, waiter);
        }
    }
}

impl SlotTable {
    /// Creates an empty table with room for `max_slots` slots.
    pub(crate) fn new(max_slots: usize, wakeups: Arc<Wakeups>) -> Self {
        Self {
            entries: SlotMap::new(),
            holders: IdMap::default(),
            events: VecDeque::new(),
            needs_cleanup: Vec::new(),
            emptied_policies: Vec::new(),
            process_id: rand::random(),
            id_secret: rand::random(),
            last_generator_id: 0,
            max_slots,
            wakeups,
        }
    }

    /// Returns whether one of this process's slots has generated the id.
    pub(crate) const fn is_own_hold(&self, id: HoldId) -> bool {
        id.process() == self.process_id
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn get(&self, id: SlotId) -> Option<&SlotEntry> {
        self.entries.get(id)
    }

    pub(crate) fn ids(&self) -> Vec<SlotId> {
        self.entries.keys().collect()
    }

    /// Fails if using the keys would exceed the policy's `maxHeld`.
    pub(crate) fn check_max_held<'a>(
        &self,
        backend: &PolicyBackend,
        keys: impl Iterator<Item = &'a Key> + Clone,
    ) -> Result<(), EngineError> {
        let max_held = backend.shared.settings.borrow().max_held as usize;
        let room = max_held.saturating_sub(backend.shared.active_slots.get());
        let is_unused = |key: &&Key| {
            let existing = backend.slots.get(key);
            let entry = existing.and_then(|id| self.get(id));
            entry.is_none_or(|entry| entry.usage.has_no_users())
        };

        if keys.clone().count() <= room || keys.filter(is_unused).count() <= room {
            return Ok(());
        }
        Err(EngineError::limit_reached(LimitKind::MaxHeld, max_held))
    }

    /// Returns the slot of a key, and creates it if necessary. Fails if that would exceed the
    /// sidecar's key limit.
    pub(crate) fn get_or_create(
        &mut self,
        backend: &Rc<PolicyBackend>,
        key: Key,
        timers: &mut TimerQueue,
    ) -> Result<SlotId, EngineError> {
        if let Some(id) = backend.slots.by_key.borrow().get(&key) {
            return Ok(*id);
        }

        let max_held = backend.shared.settings.borrow().max_held as usize;
        // A new slot is needed. If there is no room, try to evict a spare one.
        if backend.slots.by_key.borrow().len() >= max_held || self.len() >= self.max_slots {
            self.evict_spare(backend, timers);
        }
        if self.len() >= self.max_slots {
            return Err(EngineError::limit_reached(LimitKind::Keys, self.max_slots));
        }

        Ok(self.create(backend, key))
    }

    fn create(&mut self, backend: &Rc<PolicyBackend>, key: Key) -> SlotId {
        self.last_generator_id = self.last_generator_id.wrapping_add(1);
        let hold_ids =
            HoldIdGenerator::new(self.process_id, self.id_secret, self.last_generator_id);

        let id = self.entries.insert(SlotEntry {
            slot: Slot::new(key.clone(), backend.slot_config(), hold_ids),
            key: key.clone(),
            backend: Rc::clone(backend),
            usage: SlotUsage::new(Rc::clone(backend)),
            observe_permits_at: Cell::default(),
            break_responses: Vec::new(),
            next_tick: None,
            had_no_users: false,
            is_spare: false,
        });

        backend.slots.by_key.borrow_mut().insert(key, id);
        backend.client.usage.record();
        id
    }

    /// Queues an event for a slot.
    pub(crate) fn push(&mut self, slot: SlotId, event: SlotEvent) {
        self.events.push_back((slot, event));
    }

    /// Queues an event for every slot of a backend.
    pub(crate) fn push_all(&mut self, backend: &PolicyBackend, event: impl Fn() -> SlotEvent) {
        for slot in backend.slots.by_key.borrow().values() {
            self.push(*slot, event());
        }
    }

    /// Queues the current slot configuration for all slots of a backend.
    pub(crate) fn reconfigure(&mut self, backend: &PolicyBackend) {
        let config = backend.slot_config();
        self.push_all(backend, || SlotEvent::Reconfigure(Arc::clone(&config)));
    }

    /// Queues the release of a lease that has no holder, ahead of all other events.
    pub(crate) fn release_unclaimed(&mut self, slot: SlotId, lease: LeaseRef) {
        let release = SlotEvent::Release(lease);
        self.events.push_front((slot, release));
    }

    /// Queues the release of a lease, and removes its holder.
    pub(crate) fn release(&mut self, slot: SlotId, lease: LeaseRef) {
        self.push(slot, SlotEvent::Release(lease));
        self.remove_holder(slot, lease);
    }

    /// Delivers the next queued event to its slot, and appends the resulting actions to `actions`.
    /// Returns the slot's id, or `None` if the queue is empty.
    pub(crate) fn handle_next_event(
        &mut self,
        now: Instant,
        actions: &mut Vec<SlotAction>,
    ) -> Option<SlotId> {
        let (id, event) = self.events.pop_front()?;
        match self.entries.get_mut(id) {
            Some(entry) if debug_log::is_enabled() => entry.handle_and_log(now, event, actions),
            Some(entry) => entry.slot.handle(now, event, actions),
            None => {}
        }
        Some(id)
    }

    /// Queues the tick of a slot whose timer has fired.
    pub(crate) fn push_tick(&mut self, id: SlotId) {
        if let Some(entry) = self.entries.get_mut(id) {
            entry.next_tick = None;
            self.push(id, SlotEvent::Tick);
        }
    }

    /// Counts a waiter as a user of the slot until the returned guard is dropped.
    pub(crate) fn add_waiter(&mut self, slot: SlotId) -> Option<WaiterGuard> {
        let entry = self.get(slot)?;
        Some(entry.usage.add_waiter())
    }

    /// Stops counting a waiter, and schedules the slot for cleanup.
    pub(crate) fn remove_waiter(&mut self, slot: SlotId, guard: WaiterGuard) {
        drop(guard);
        self.needs_cleanup.push(slot);
    }

    /// Sets the holder of a lease. If the lease had no holder before, it starts to count as a user
    /// of the slot.
    pub(crate) fn set_holder(&mut self, slot: SlotId, lease: LeaseRef, holder: LeaseHolder) {
        let Some(entry) = self.entries.get(slot) else {
            return;
        };

        self.holders
            .entry((slot, lease))
            .and_modify(|(current, _)| *current = holder)
            .or_insert_with(|| (holder, entry.usage.add_lease()));
    }

    /// Removes the holder of a lease, if it has one, and schedules the slot for cleanup.
    pub(crate) fn remove_holder(&mut self, slot: SlotId, lease: LeaseRef) {
        if self.holders.remove(&(slot, lease)).is_some() {
            self.needs_cleanup.push(slot);
        }
    }

    /// Returns who holds a lease that the slot has granted.
    pub(crate) fn holder(&self, slot: SlotId, lease: LeaseRef) -> Option<LeaseHolder> {
        self.holders.get(&(slot, lease)).map(|(holder, _)| *holder)
    }

    /// Returns the validity of a lease at `now`, or `None` if any of its keys is no longer held.
    pub(crate) fn validity(&self, now: Instant, keys: &LeasedKeys) -> Option<LeaseValidity> {
        let mut combined: Option<LeaseValidity> = None;
        for leased in keys.as_slice() {
            let view = self.get(leased.slot)?.slot.lease(now, leased.lease)?;
            let is_uncertain = match view.state {
                LeaseState::Held => false,
                LeaseState::Uncertain => true,
                LeaseState::Lost(_) => return None,
            };

            let so_far = combined.get_or_insert(LeaseValidity {
                deadline: view.deadline,
                is_uncertain,
            });
            so_far.deadline = so_far.deadline.min(view.deadline);
            so_far.is_uncertain |= is_uncertain;
        }

        combined
    }

    /// Records in each slot of a lease the expiry that is being reported to the owner (invariant:
    /// Reported expiries are binding).
    pub(crate) fn record_reported_expiry(&mut self, keys: &LeasedKeys, expiry: Deadline) {
        self.update_slots(keys, |slot, lease| {
            slot.record_reported_expiry(lease, expiry);
        });
    }

    /// Calls `update` on the slot of each key of a lease. This bypasses the event queue.
    pub(crate) fn update_slots(
        &mut self,
        keys: &LeasedKeys,
        mut update: impl FnMut(&mut Slot, LeaseRef),
    ) {
        for leased in keys.as_slice() {
            if let Some(entry) = self.entries.get_mut(leased.slot) {
                update(&mut entry.slot, leased.lease);
            }
        }
    }

    /// Removes and returns what [`Self::keep_break_responses`] has stored.
    pub(crate) fn take_break_responses(&mut self, id: SlotId) -> Vec<BreakWrite> {
        let entry = self.entries.get_mut(id);
        entry.map_or_default(|entry| std::mem::take(&mut entry.break_responses))
    }

    /// Keeps responses to breaks for as long as the slot exists.
    pub(crate) fn keep_break_responses(&mut self, id: SlotId, responses: Vec<BreakWrite>) {
        if let Some(entry) = self.entries.get_mut(id) {
            entry.break_responses = responses;
        }
    }

    /// Handles a slot whose last user has left. The slot is drained if the sidecar is shutting down
    /// or its backend is retiring. Otherwise it becomes *spare*, a candidate for eviction.
    fn handle_unused(&mut self, id: SlotId, is_draining: bool) {
        let Some(entry) = self.entries.get_mut(id) else {
            return;
        };

        let backend = &entry.backend;
        if is_draining {
            self.push(id, SlotEvent::Drain(LossReason::Draining));
        } else if backend.shared.is_retiring.get() {
            self.push(id, SlotEvent::Drain(LossReason::PolicyRemoved));
        } else if !entry.is_spare {
            entry.is_spare = true;
            backend.slots.spare.borrow_mut().push_back(id);
        }
    }

    /// Evicts the slot that has been spare the longest, if there is one. If that slot still has
    /// work at the backend, such as a retained hold, it is told to release the hold instead of
    /// being dropped.
    fn evict_spare(&mut self, backend: &PolicyBackend, timers: &mut TimerQueue) {
        loop {
            let Some(id) = backend.slots.spare.borrow_mut().pop_front() else {
                return;
            };
            let Some(entry) = self.entries.get_mut(id) else {
                continue;
            };

            entry.is_spare = false;
            if !entry.usage.has_no_users() {
                continue;
            }

            if entry.slot.has_no_work() {
                // The slot has no hold or pending call. It only remembers that the key was used
                // recently.
                self.drop_slot(id, timers);
            } else {
                // A slot releases a retained hold immediately when another sidecar wants the key,
                // so simulate that event.
                let remote_waiter = RemoteWaiter {
                    mode: LockMode::Exclusive,
                    age: Duration::ZERO,
                };
                self.push(id, SlotEvent::Wanted(remote_waiter));
            }
            return;
        }
    }

    /// Cleans up the next slot that a lease or a waiter has left. Returns `false` if there is none.
    pub(crate) fn clean_up_next(&mut self, timers: &mut TimerQueue, is_draining: bool) -> bool {
        let Some(id) = self.needs_cleanup.pop() else {
            return false;
        };
        self.clean_up(id, timers, is_draining);
        true
    }

    /// Brings the bookkeeping of a slot up to date. Drops the slot if it has nothing left to do.
    /// Otherwise calls [`Self::handle_unused`] if its last user has just left, and schedules its
    /// next tick.
    pub(crate) fn clean_up(&mut self, id: SlotId, timers: &mut TimerQueue, is_draining: bool) {
        let Some(entry) = self.entries.get_mut(id) else {
            return;
        };

        let has_no_users = entry.usage.has_no_users();
        if has_no_users && entry.slot.has_no_state() {
            self.drop_slot(id, timers);
            // The drain ends with the last slot, which a request may drop outside the driver.
            if is_draining && self.entries.is_empty() {
                self.wakeups.driver.wake();
            }
            return;
        }

        let had_no_users = std::mem::replace(&mut entry.had_no_users, has_no_users);
        if has_no_users && !had_no_users {
            self.handle_unused(id, is_draining);
        }

        let Some(entry) = self.entries.get_mut(id) else {
            return;
        };
        let Some(wake_at) = entry.slot.next_wake() else {
            return;
        };

        // Keep a tick that is scheduled earlier than needed. When it fires, the slot is cleaned up
        // again, which schedules the next tick.
        if entry
            .next_tick
            .is_some_and(|scheduled| scheduled <= wake_at)
        {
            return;
        }

        if let Some(previous) = entry.next_tick.replace(wake_at) {
            timers.cancel(previous, TimerKind::SlotTick(id));
        }
        timers.set(wake_at, TimerKind::SlotTick(id));
    }

    fn drop_slot(&mut self, id: SlotId, timers: &mut TimerQueue) {
        let Some(entry) = self.entries.remove(id) else {
            return;
        };

        if let Some(scheduled) = entry.next_tick {
            timers.cancel(scheduled, TimerKind::SlotTick(id));
        }

        let backend = &entry.backend;
        backend.slots.by_key.borrow_mut().remove(&entry.key);

        // The spare list still contains this id. Purge stale ids once they make up most of the
        // list.
        if entry.is_spare {
            let mut spare = backend.slots.spare.borrow_mut();
            if spare.len() > 2 * backend.slots.by_key.borrow().len() + SPARE_LIST_SLACK {
                spare.retain(|id| self.entries.contains_key(*id));
            }
        }

        self.queue_close_if_empty(backend);
    }

    /// Queues a backend for [`Self::take_emptied`] if it is retiring or replaced, and has no slots
    /// left.
    pub(crate) fn queue_close_if_empty(&mut self, backend: &PolicyBackend) {
        let is_ending = backend.shared.is_retiring.get() || backend.is_replaced();
        if is_ending && backend.slots.is_empty() {
            self.emptied_policies.push(backend.settings().name.clone());
            self.wakeups.driver.wake();
        }
    }

    /// Takes the names of the policies whose backend is retiring and has no slots left.
    pub(crate) fn take_emptied(&mut self) -> Vec<PolicyName> {
        std::mem::take(&mut self.emptied_policies)
    }
}

impl CallingSlots for SlotTable {
    fn hold_deadline(&self, slot: SlotId) -> Option<Instant> {
        self.get(slot)?.slot.hold_deadline().map(Deadline::instant)
    }

    fn record_delayed_call(&mut self, now: Instant, slot: SlotId, call: &mut BackendCall) {
        if let Some(entry) = self.entries.get_mut(slot) {
            entry.slot.record_delayed_call(now, call);
        }
    }

    fn push_response(&mut self, slot: SlotId, call: CallId, response: CallResponse) {
        self.push(slot, SlotEvent::CallFinished { call, response });
    }
}

#[cfg(test)]
impl SlotTable {
    /// Returns the number of leases that have a holder.
    pub(crate) fn holder_count(&self) -> usize {
        self.holders.len()
    }

    /// Returns the capacity of each collection, for tests that check for leaks.
    pub(crate) fn capacities(&self) -> Vec<usize> {
        vec![
            self.entries.capacity(),
            self.holders.capacity(),
            self.needs_cleanup.capacity(),
            self.events.capacity(),
        ]
    }
}
