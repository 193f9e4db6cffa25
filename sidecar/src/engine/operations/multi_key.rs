//! Leases over several keys: taken one after another in the order of their bytes, all or none.

use std::rc::Rc;

use pawl_lock::{
    Instant, Key, LeaseRef, LossReason,
    lease::RenewMode,
    slot::{SlotEvent, WaiterId},
};

use crate::engine::{
    EngineError, SlotId,
    error::RETRY,
    state::{
        EngineState,
        lease_table::{LeasedKey, LeasedKeys},
        timers::Due,
    },
};

impl EngineState {
    /// Goes on to the next key.
    pub(crate) fn ask_next(&mut self, id: WaiterId, key: Key) {
        let Some(waiter) = self.waiters.get(id) else {
            return;
        };
        let service = Rc::clone(&waiter.service);
        match self.slots.place(&service, key, &mut self.timers) {
            Ok(slot) => {
                self.waiters.move_to(id, slot);
                self.ask_slot(id);
            }
            Err(error) => self.fail(id, error),
        }
    }

    /// Makes the lease, now that all keys are taken.
    pub(crate) fn complete_several(&mut self, now: Instant, id: WaiterId) {
        let Some(waiter) = self.waiters.get_mut(id) else {
            return;
        };
        let Some(several) = waiter.several.take() else {
            return;
        };
        let is_attached = waiter.attached;
        let keys = LeasedKeys::Several(several.taken.into());
        if !is_attached {
            // Before the grant is made, because it must not promise more than the idle limit allows from here on.
            self.slots
                .change(&keys, |slot, lease| slot.attach(now, lease, false));
        }
        self.complete(now, id, keys);
    }

    /// A taken key was lost while others were waited for: the waiter fails.
    pub(crate) fn taken_was_lost(
        &mut self,
        id: WaiterId,
        (slot, lease): (SlotId, LeaseRef),
        reason: LossReason,
    ) {
        self.slots.unhold(slot, lease);
        let waiter = self.waiters.get_mut(id);
        let several = waiter.and_then(|waiter| waiter.several.as_mut());
        let lost = several.and_then(|several| {
            let is_lost = |leased: &LeasedKey| leased.slot == slot && leased.lease == lease;
            let index = several.taken.iter().position(is_lost)?;
            Some(several.taken.swap_remove(index))
        });
        if let Some(LeasedKey { key, .. }) = lost {
            let error = EngineError::LostWhileAcquiring {
                key,
                reason,
                retry_after: RETRY,
            };
            self.fail(id, error);
        }
    }

    /// Releases the taken keys of a waiter that ends without a lease.
    pub(crate) fn give_back_taken(&mut self, id: WaiterId) {
        let waiter = self.waiters.get_mut(id);
        let several = waiter.and_then(|waiter| waiter.several.take());
        for leased in several.map(|several| several.taken).unwrap_or_default() {
            self.slots.release(leased.slot, leased.lease);
        }
    }

    /// Renews the taken keys of a waiter whose owner renews by hand. The owner cannot do so before it has the lease.
    pub(crate) fn keep_taken(&mut self, now: Instant, id: WaiterId) {
        let waiter = self.waiters.get(id);
        let Some(several) = waiter.and_then(|waiter| waiter.several.as_ref()) else {
            return;
        };
        for leased in &several.taken {
            // The answer has no receiver: a loss arrives by itself.
            let renew = SlotEvent::Renew {
                lease: leased.lease,
                id: self.leases.next_renewal(),
                ttl: None,
            };
            self.slots.push(leased.slot, renew);
        }
        self.keep_taken_later(now, id);
    }

    /// Sets the timer of the next [`EngineState::keep_taken`].
    pub(crate) fn keep_taken_later(&mut self, now: Instant, id: WaiterId) {
        if let Some(waiter) = self.waiters.get(id)
            && waiter.renew == RenewMode::Manual
        {
            let at = now.saturating_add(waiter.ttl.as_duration() / 3);
            self.timers.set(at, Due::Taken(id));
        }
    }
}
