//! The table of callers that are waiting for a lease. Each waiter is a small record rather than a
//! task.

use std::{rc::Rc, task::Waker, time::Duration};

use pawl_lock::{
    Instant, Key, Owner, Ttl,
    lease::{LeaseKind, LockMode, RenewMode},
    slot::{NewWaiter, WaiterId},
};

use crate::engine::{
    EngineError, IdMap, LeaseInfo, SlotId,
    backend::PolicyBackend,
    leases::table::LeaseRole,
    slots::{leased_keys::LeasedKey, usage::WaiterGuard},
};

/// The result that the caller of an acquire receives.
pub(crate) type AcquireResult = Result<LeaseInfo, EngineError>;

/// A caller of an acquire. The record exists until the caller takes the result or leaves.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) backend: Rc<PolicyBackend>,
    pub(crate) owner: Owner,
    pub(crate) mode: LockMode,
    pub(crate) renew: RenewMode,
    /// Whether the caller keeps an event stream open.
    pub(crate) is_attached: bool,
    pub(crate) skips_if_held: bool,
    pub(crate) kind: LeaseKind,
    /// The role that its lease will have.
    pub(crate) role: LeaseRole,
    pub(crate) ttl: Ttl,
    pub(crate) started_at: Instant,
    pub(crate) wait_until: Instant,
    pub(crate) max_hold: Duration,
    /// The slot of the key that the waiter is currently waiting for.
    pub(crate) slot: SlotId,
    /// The id under which that slot knows the waiter. A multi-key waiter gets a new one for each
    /// key.
    pub(crate) queued_as: WaiterId,
    /// Keeps the waiter in the waiter counts of its slot and its backend, and in the metrics. It is
    /// `Some` until the slot grants or refuses the waiter, or the waiter leaves.
    pub(crate) queue_guard: Option<WaiterGuard>,
    /// The other keys, if the waiter requested more than one.
    pub(crate) multi_key: Option<Box<MultiKeyProgress>>,
    pub(crate) state: WaiterState,
}

/// The keys of a multi-key waiter, except the one that it is currently waiting for.
#[derive(Debug, Default)]
pub(crate) struct MultiKeyProgress {
    /// The keys that are still to be acquired, in reverse order.
    pub(crate) remaining: Vec<Key>,
    /// The keys that have been granted so far.
    pub(crate) acquired: Vec<LeasedKey>,
}

/// Whether the result of an acquire is available yet.
#[derive(Debug)]
pub(crate) enum WaiterState {
    Waiting(Waker),
    Done(Box<AcquireResult>),
}

impl Waiter {
    /// Builds the request that is sent to the waiter's slot.
    pub(crate) fn to_slot_request(&self, may_retain: bool) -> NewWaiter {
        NewWaiter {
            waiter: self.queued_as,
            kind: self.kind,
            mode: self.mode,
            ttl: self.ttl,
            wait_until: self.wait_until,
            renew: self.renew,
            max_hold: self.max_hold,
            // A multi-key waiter counts as attached. Otherwise the keys that it has acquired could
            // be lost for lack of owner activity while it waits for the rest.
            is_attached: self.is_attached || self.multi_key.is_some(),
            owner: self.owner.clone(),
            may_retain,
            skips_if_held: self.skips_if_held,
        }
    }

    /// Counts an acquire that has ended without a grant. A step is not an acquire of its own.
    pub(crate) fn record_refusal(&self, result: &'static str) {
        if !self.role.is_step() {
            self.backend.shared.metrics.record_refusal(result);
        }
    }

    /// Returns whether the caller has used more than half of its wait. That never applies to a
    /// standby, whose wait is unlimited, or to a try, which expects to be refused.
    pub(crate) fn is_slow(&self, now: Instant) -> bool {
        let is_try = self.skips_if_held || self.wait_until == self.started_at;
        !is_try && now.saturating_since(self.started_at) > self.wait_until.saturating_since(now)
    }

    pub(crate) const fn is_waiting(&self) -> bool {
        matches!(self.state, WaiterState::Waiting(_))
    }
}

/// All waiters of the engine.
#[derive(Debug, Default)]
pub(crate) struct WaiterTable {
    entries: IdMap<WaiterId, Waiter>,
    /// Maps the id that a multi-key waiter has at the slot of a later key to its original id.
    aliases: IdMap<WaiterId, WaiterId>,
    last_id: u64,
}

impl WaiterTable {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Allocates a new waiter id.
    pub(crate) const fn next_id(&mut self) -> WaiterId {
        self.last_id += 1;
        WaiterId(self.last_id)
    }

    /// Inserts a waiter under the id that it has at its first slot, and returns that id.
    pub(crate) fn insert(&mut self, waiter: Waiter) -> WaiterId {
        let id = waiter.queued_as;
        self.entries.insert(id, waiter);
        id
    }

    pub(crate) fn get(&self, id: WaiterId) -> Option<&Waiter> {
        self.entries.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: WaiterId) -> Option<&mut Waiter> {
        self.entries.get_mut(&id)
    }

    pub(crate) fn remove(&mut self, id: WaiterId) -> Option<Waiter> {
        self.entries.remove(&id)
    }

    /// Moves a multi-key waiter to the slot of its next key, and gives it a new id for that slot.
    pub(crate) fn move_to(&mut self, id: WaiterId, slot: SlotId) {
        let alias = self.next_id();
        if let Some(waiter) = self.entries.get_mut(&id) {
            waiter.slot = slot;
            waiter.queued_as = alias;
            self.aliases.insert(alias, id);
        }
    }

    /// Returns the original id of the waiter that a slot knows as `queued_as`. Call this once the
    /// slot has granted or refused the waiter, because it removes the alias.
    pub(crate) fn take_original_id(&mut self, queued_as: WaiterId) -> WaiterId {
        if self.aliases.is_empty() {
            return queued_as;
        }
        self.aliases.remove(&queued_as).unwrap_or(queued_as)
    }

    /// Marks a waiter as no longer queued, and returns its slot, its id at that slot and its guard.
    /// Returns `None` if the waiter is not queued.
    pub(crate) fn dequeue(&mut self, id: WaiterId) -> Option<(SlotId, WaiterId, WaiterGuard)> {
        let waiter = self.entries.get_mut(&id)?;
        let guard = waiter.queue_guard.take()?;
        self.aliases.remove(&waiter.queued_as);
        Some((waiter.slot, waiter.queued_as, guard))
    }

    /// Stores the result of a waiter and wakes its caller. An error is also counted in the metrics.
    pub(crate) fn finish(&mut self, id: WaiterId, result: AcquireResult) {
        let Some(waiter) = self.entries.get_mut(&id) else {
            return;
        };

        if let Err(error) = &result {
            waiter.record_refusal(error.result_label());
        }

        let done = WaiterState::Done(Box::new(result));
        if let WaiterState::Waiting(waker) = std::mem::replace(&mut waiter.state, done) {
            waker.wake();
        }
    }

    /// Removes a finished waiter and returns its result. Returns `None` if the waiter is still
    /// waiting or has already been removed.
    pub(crate) fn take_result(&mut self, id: WaiterId) -> Option<AcquireResult> {
        if self.entries.get(&id)?.is_waiting() {
            return None;
        }

        match self.entries.remove(&id)?.state {
            WaiterState::Done(result) => Some(*result),
            WaiterState::Waiting(_) => None,
        }
    }

    /// Sets the waker that [`Self::finish`] wakes.
    pub(crate) fn set_waker(&mut self, id: WaiterId, waker: &Waker) {
        if let Some(waiter) = self.entries.get_mut(&id)
            && let WaiterState::Waiting(current) = &mut waiter.state
        {
            current.clone_from(waker);
        }
    }

    /// Returns the waiters that are queued for a key, in no particular order.
    pub(crate) fn queued(&self) -> impl Iterator<Item = &Waiter> {
        let waiters = self.entries.values();
        waiters.filter(|waiter| waiter.queue_guard.is_some())
    }

    /// Returns the waiters that are queued for a key of this backend or a related one, in no
    /// particular order.
    pub(crate) fn queued_at<'a>(
        &'a self,
        backend: &'a Rc<PolicyBackend>,
    ) -> impl Iterator<Item = &'a Waiter> {
        self.queued()
            .filter(|waiter| waiter.backend.is_related_to(backend))
    }

    /// Returns the waiters that have no result yet, newest first. If `only_backend` is set, the
    /// list is limited to the waiters of that backend and the related ones.
    pub(crate) fn pending_ids(&self, only_backend: Option<&Rc<PolicyBackend>>) -> Vec<WaiterId> {
        let is_selected = |waiter: &Waiter| {
            waiter.is_waiting()
                && only_backend.is_none_or(|backend| waiter.backend.is_related_to(backend))
        };

        let mut ids: Vec<WaiterId> = self
            .entries
            .iter()
            .filter_map(|(id, waiter)| is_selected(waiter).then_some(*id))
            .collect();
        ids.sort_unstable_by(|a, b| b.cmp(a));
        ids
    }

    /// Returns the capacity of each collection, for tests that check for leaks.
    #[cfg(test)]
    pub(crate) fn capacities(&self) -> Vec<usize> {
        vec![self.entries.capacity(), self.aliases.capacity()]
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.aliases.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiter_is_a_small_record() {
        let bytes = size_of::<(WaiterId, Waiter)>();
        assert!(bytes <= 128, "{bytes}");
    }
}
