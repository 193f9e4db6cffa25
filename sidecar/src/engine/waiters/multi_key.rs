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
    error::DEFAULT_RETRY_AFTER,
    slots::leased_keys::{LeasedKey, LeasedKeys},
    state::EngineState,
    timers::TimerKind,
};

impl EngineState {
    /// Queues a multi-key waiter for its next key, or fails it if that would exceed the sidecar's
    /// limit of keys.
    pub(crate) fn acquire_next_key(&mut self, id: WaiterId, key: Key) {
        let Some(waiter) = self.waiters.get(id) else {
            return;
        };

        let backend = Rc::clone(&waiter.backend);
        match self.slots.get_or_create(&backend, key, &mut self.timers) {
            Ok(slot) => {
                self.waiters.move_to(id, slot);
                self.send_to_slot(id);
            }
            Err(error) => self.fail_waiter(id, error),
        }
    }

    /// Creates the lease of a multi-key waiter that has acquired all of its keys.
    pub(crate) fn complete_multi_key(&mut self, now: Instant, id: WaiterId) {
        let Some(waiter) = self.waiters.get_mut(id) else {
            return;
        };
        let Some(multi_key) = waiter.multi_key.take() else {
            return;
        };

        let is_attached = waiter.is_attached;
        let keys = LeasedKeys::Multiple(multi_key.acquired.into());
        if !is_attached {
            // The keys counted as attached during the wait, which suspended their idle limit.
            // Detach them before the grant is built, because its reported expiry must respect the
            // idle limit that applies from now on.
            self.slots
                .update_slots(&keys, |slot, lease| slot.attach(now, lease, is_attached));
        }
        self.complete_acquire(now, id, keys);
    }

    /// Fails a multi-key waiter because it lost one of its keys while waiting for the others.
    pub(crate) fn handle_waiter_key_lost(
        &mut self,
        id: WaiterId,
        (slot, lease): (SlotId, LeaseRef),
        reason: LossReason,
    ) {
        self.slots.remove_holder(slot, lease);

        let waiter = self.waiters.get_mut(id);
        let multi_key = waiter.and_then(|waiter| waiter.multi_key.as_mut());
        let lost = multi_key.and_then(|multi_key| {
            let is_lost = |leased: &LeasedKey| leased.slot == slot && leased.lease == lease;
            let index = multi_key.acquired.iter().position(is_lost)?;
            Some(multi_key.acquired.swap_remove(index))
        });

        if let Some(LeasedKey { key, .. }) = lost {
            let error = EngineError::LostWhileAcquiring {
                key,
                reason,
                retry_after: DEFAULT_RETRY_AFTER,
            };
            self.fail_waiter(id, error);
        }
    }

    /// Releases the keys that a failed or cancelled waiter has already acquired.
    pub(crate) fn release_acquired_keys(&mut self, id: WaiterId) {
        let waiter = self.waiters.get_mut(id);
        let multi_key = waiter.and_then(|waiter| waiter.multi_key.take());
        for leased in multi_key.map_or_default(|multi_key| multi_key.acquired) {
            self.slots.release(leased.slot, leased.lease);
        }
    }

    /// Renews the keys that a waiter with manual renewal has acquired so far. The owner cannot
    /// renew them itself, because it does not have the lease yet.
    pub(crate) fn renew_acquired_keys(&mut self, now: Instant, id: WaiterId) {
        let waiter = self.waiters.get(id);
        let Some(multi_key) = waiter.and_then(|waiter| waiter.multi_key.as_ref()) else {
            return;
        };

        for leased in &multi_key.acquired {
            // Nobody waits for the result, because the slot reports a loss separately.
            let renew = SlotEvent::Renew {
                lease: leased.lease,
                id: self.leases.next_renew_id(),
                ttl: None,
            };
            self.slots.push(leased.slot, renew);
        }

        self.schedule_acquired_key_renewal(now, id);
    }

    /// Schedules the next [`Self::renew_acquired_keys`] if the waiter uses manual renewal.
    pub(crate) fn schedule_acquired_key_renewal(&mut self, now: Instant, id: WaiterId) {
        if let Some(waiter) = self.waiters.get(id)
            && waiter.renew == RenewMode::Manual
        {
            let renew_at = now.saturating_add(waiter.ttl.as_duration() / 3);
            self.timers.set(renew_at, TimerKind::RenewAcquiredKeys(id));
        }
    }
}
