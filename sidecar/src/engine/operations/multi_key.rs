//! Acquires leases over multiple keys. The keys are acquired one at a time in bytewise order, and
//! either all of them are granted or none.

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
    /// Queues a multi-key waiter for its next key, or fails it if that would exceed a limit.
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

    /// Creates the lease of a multi-key waiter that has acquired all of its keys.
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
            // The keys were attached during the wait. Detach them before the grant is built,
            // because its reported expiry must respect the idle limit that applies from now on.
            self.slots
                .change(&keys, |slot, lease| slot.attach(now, lease, false));
        }
        self.complete(now, id, keys);
    }

    /// Fails a multi-key waiter because it lost one of its keys while waiting for the others.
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

    /// Releases the keys that a failed or cancelled waiter has already acquired.
    pub(crate) fn give_back_taken(&mut self, id: WaiterId) {
        let waiter = self.waiters.get_mut(id);
        let several = waiter.and_then(|waiter| waiter.several.take());
        for leased in several.map(|several| several.taken).unwrap_or_default() {
            self.slots.release(leased.slot, leased.lease);
        }
    }

    /// Renews the keys that a waiter with manual renewal has acquired so far. The owner cannot
    /// renew them itself, because it does not have the lease yet.
    pub(crate) fn keep_taken(&mut self, now: Instant, id: WaiterId) {
        let waiter = self.waiters.get(id);
        let Some(several) = waiter.and_then(|waiter| waiter.several.as_ref()) else {
            return;
        };

        for leased in &several.taken {
            // Nobody waits for the result, because the slot reports a loss separately.
            let renew = SlotEvent::Renew {
                lease: leased.lease,
                id: self.leases.next_renewal(),
                ttl: None,
            };
            self.slots.push(leased.slot, renew);
        }

        self.keep_taken_later(now, id);
    }

    /// Schedules the next [`Self::renew_acquired_keys`] if the waiter uses manual renewal.
    pub(crate) fn keep_taken_later(&mut self, now: Instant, id: WaiterId) {
        if let Some(waiter) = self.waiters.get(id)
            && waiter.renew == RenewMode::Manual
        {
            let at = now.saturating_add(waiter.ttl.as_duration() / 3);
            self.timers.set(at, Due::Taken(id));
        }
    }
}
