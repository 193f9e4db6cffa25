//! Turns the grant of a slot into a lease, and delivers it to the caller.

use std::{rc::Rc, time::Duration};

use pawl_lock::{HoldId, Instant, Key, LossReason, lease::LeaseGrant, slot::WaiterId};

use crate::engine::{
    EngineError, LeaseId, LeaseInfo, SlotId,
    state::{
        EngineState,
        lease_table::{ActiveLease, LeasedKey, LeasedKeys},
        slots::LeaseHolder,
        waiters::AcquireResult,
    },
};

/// The retry delay suggested to a caller whose lease was lost before it could be delivered.
const LOST_RETRY_AFTER: Duration = Duration::from_millis(500);

impl EngineState {
    /// Handles a slot's grant to a waiter. Creates the lease if the waiter now has all of its keys,
    /// and otherwise requests the next key.
    pub(crate) fn handle_grant(
        &mut self,
        now: Instant,
        slot: SlotId,
        queued_as: WaiterId,
        grant: &LeaseGrant,
    ) {
        let id = self.waiters.take_original_id(queued_as);
        let lease = grant.lease;
        let token = grant.token;

        let waiter = self.waiters.get_mut(id);
        let waiting = waiter.and_then(|waiter| {
            let guard = waiter.queue_guard.take()?;
            Some((waiter, guard))
        });
        let Some((waiter, guard)) = waiting else {
            // The caller left or was refused while the grant was in flight (invariant:
            // Cancellation).
            self.slots.release_unclaimed(slot, lease);
            return;
        };

        let highest = &waiter.backend.highest_token;
        highest.set(highest.get().max(token));

        let Some(key) = self.slots.get(slot).map(|entry| entry.key.clone()) else {
            return;
        };
        let leased = LeasedKey {
            slot,
            lease,
            key,
            token,
        };

        let Some(multi_key) = &mut waiter.multi_key else {
            // Add the lease before removing the waiter, so that the slot never appears unused.
            self.complete_acquire(now, id, LeasedKeys::One(leased));
            self.slots.remove_waiter(slot, guard);
            return;
        };

        multi_key.acquired.push(leased);
        let next = multi_key.remaining.pop();
        let is_first = multi_key.acquired.len() == 1;
        self.slots.set_holder(slot, lease, LeaseHolder::Waiter(id));
        self.slots.remove_waiter(slot, guard);

        match next {
            Some(key) => {
                if is_first {
                    self.schedule_acquired_key_renewal(now, id);
                }
                self.acquire_next_key(id, key);
            }
            None => self.complete_multi_key(now, id),
        }
    }

    /// Creates the lease for a waiter that has all of its keys, and wakes the caller with the
    /// result.
    pub(crate) fn complete_acquire(&mut self, now: Instant, id: WaiterId, keys: LeasedKeys) {
        let Some(waiter) = self.waiters.get(id) else {
            return;
        };

        let lease = ActiveLease {
            backend: Rc::clone(&waiter.backend),
            owner: waiter.owner.clone(),
            mode: waiter.mode,
            renew: waiter.renew,
            ttl: waiter.ttl,
            granted_instant: now,
            granted_at: self.clock.wall(),
            keys,
            connections: Vec::new(),
            is_acknowledged: false,
            // If the acquire came with an event stream, that stream is the first attached one.
            attached_streams: u32::from(waiter.is_attached),
            is_bound: false,
            renewal_counter: None,
            events: None,
            mark: None,
        };

        let waited = now.saturating_since(waiter.started_at);
        let result = self.add_lease(now, lease, waited);
        self.waiters.finish(id, result);
    }

    /// Registers a new lease and returns its snapshot. If a key is already lost, releases all keys
    /// and fails, because an invalid lease must never be granted.
    fn add_lease(&mut self, now: Instant, lease: ActiveLease, waited: Duration) -> AcquireResult {
        let id = LeaseId::random();
        let keys = lease.keys.as_slice();
        for leased in keys {
            self.slots
                .set_holder(leased.slot, leased.lease, LeaseHolder::Application(id));
        }

        let Some(granted) = lease.report_to_owner(now, id, &mut self.slots, &self.clock) else {
            for leased in keys {
                self.slots.release(leased.slot, leased.lease);
            }
            return Err(lost_while_acquiring(&keys[0].key, LossReason::Expired));
        };

        lease.backend.metrics.record_grant(waited);
        self.leases.insert(id, lease);
        Ok(granted)
    }

    /// Revalidates a grant when its caller takes it from the `WaiterHandle`, which may be long
    /// after the slot issued it. Fails if the lease has ended in the meantime.
    ///
    /// `min_hold` is applied only at this point, so that a grant that nobody takes does not keep
    /// the key closed.
    pub(crate) fn claim_grant(
        &mut self,
        now: Instant,
        granted: LeaseInfo,
        min_hold: Duration,
    ) -> AcquireResult {
        if !min_hold.is_zero() {
            self.seal(&granted.lease_id, min_hold);
        } else if !granted.deadline.has_passed(now) && self.leases.contains(&granted.lease_id) {
            return Ok(granted);
        }

        let key = &granted.grants[0].key;
        self.touch(now, &granted.lease_id)
            .map_err(|error| match error {
                EngineError::Lost { reason } => lost_while_acquiring(key, reason),
                _ => lost_while_acquiring(key, LossReason::Expired),
            })
    }

    /// Makes a lease the last one that each of its holds serves, and keeps its keys closed until
    /// `min_hold` after the grant. Returns the hold id of the last key. See
    /// [`Slot::seal`](pawl_lock::slot::Slot::seal).
    pub(crate) fn seal(&mut self, id: &LeaseId, min_hold: Duration) -> Option<HoldId> {
        let keys = &self.leases.get(id).ok()?.keys;

        let mut hold = None;
        self.slots
            .update_slots(keys, |slot, lease| hold = slot.seal(lease, min_hold));
        hold
    }
}

fn lost_while_acquiring(key: &Key, reason: LossReason) -> EngineError {
    EngineError::LostWhileAcquiring {
        key: key.clone(),
        reason,
        retry_after: LOST_RETRY_AFTER,
    }
}
