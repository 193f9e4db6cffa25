//! Turns the grant of a slot into a lease, and delivers it to the caller.

use std::{rc::Rc, time::Duration};

use pawl_lock::{HoldId, Instant, Key, LossReason, lease::LeaseGrant, slot::WaiterId};

use crate::engine::{
    EngineError, LeaseId, LeaseInfo, SlotId,
    state::{
        EngineState,
        lease_table::{Lease, LeasedKey, LeasedKeys},
        slots::Holding,
        waiters::Outcome,
    },
};

/// The retry delay suggested to a caller whose lease was lost before it could be delivered.
const RETRY: Duration = Duration::from_millis(500);

impl EngineState {
    /// Handles a slot's grant to a waiter. Creates the lease if the waiter now has all of its keys,
    /// and otherwise requests the next key.
    pub(crate) fn granted(
        &mut self,
        now: Instant,
        slot: SlotId,
        queued_as: WaiterId,
        grant: &LeaseGrant,
    ) {
        let id = self.waiters.answered(queued_as);
        let lease = grant.lease;
        let token = grant.token;

        let waiter = self.waiters.get_mut(id);
        let waiting = waiter.and_then(|waiter| {
            let queued = waiter.queued.take()?;
            Some((waiter, queued))
        });
        let Some((waiter, queued)) = waiting else {
            // The caller left or was refused while the grant was in flight (invariant:
            // Cancellation).
            self.slots.release_first(slot, lease);
            return;
        };

        let newest = &waiter.service.newest;
        newest.set(newest.get().max(token));

        let Some(key) = self.slots.get(slot).map(|entry| entry.key.clone()) else {
            return;
        };
        let leased = LeasedKey {
            slot,
            lease,
            key,
            token,
        };

        let Some(several) = &mut waiter.several else {
            // Add the lease before removing the waiter, so that the slot never appears unused.
            self.complete(now, id, LeasedKeys::One(leased));
            self.slots.leave(slot, queued);
            return;
        };

        several.taken.push(leased);
        let next = several.rest.pop();
        let is_first = several.taken.len() == 1;
        self.slots.hold(slot, lease, Holding::Taken(id));
        self.slots.leave(slot, queued);

        match next {
            Some(key) => {
                if is_first {
                    self.keep_taken_later(now, id);
                }
                self.ask_next(id, key);
            }
            None => self.complete_several(now, id),
        }
    }

    /// Creates the lease for a waiter that has all of its keys, and wakes the caller with the
    /// result.
    pub(crate) fn complete(&mut self, now: Instant, id: WaiterId, keys: LeasedKeys) {
        let Some(waiter) = self.waiters.get(id) else {
            return;
        };

        let lease = Lease {
            service: Rc::clone(&waiter.service),
            owner: waiter.owner.clone(),
            mode: waiter.mode,
            renew: waiter.renew,
            ttl: waiter.ttl,
            granted: now,
            granted_at: self.clock.wall(),
            keys,
            connections: Vec::new(),
            is_known: false,
            // The acquiring stream counts as one. Event streams that open and close later are
            // counted on top of it.
            attached: u32::from(waiter.attached),
            is_bound: false,
            renewals: None,
            changes: None,
            mark: None,
        };

        let waited = now.saturating_since(waiter.started);
        let outcome = self.add_lease(now, lease, waited);
        self.waiters.finish(id, outcome);
    }

    /// Registers a new lease and returns its snapshot. If a key is already lost, releases all keys
    /// and fails, because an invalid lease must never be granted.
    fn add_lease(&mut self, now: Instant, lease: Lease, waited: Duration) -> Outcome {
        let id = LeaseId::random();
        let keys = lease.keys.as_slice();
        for leased in keys {
            self.slots
                .hold(leased.slot, leased.lease, Holding::Lease(id));
        }

        let Some(granted) = lease.promise(now, id, &mut self.slots, &self.clock) else {
            for leased in keys {
                self.slots.release(leased.slot, leased.lease);
            }
            return Err(lost(&keys[0].key, LossReason::Expired));
        };

        lease.service.metrics.granted(waited);
        self.leases.insert(id, lease);
        Ok(granted)
    }

    /// Revalidates a grant when its caller takes it, which may be long after it was issued. Fails
    /// if the lease has ended in the meantime.
    ///
    /// `min_hold` is applied only at this point, so that a grant that nobody takes does not keep
    /// the key closed.
    pub(crate) fn hand_over(
        &mut self,
        now: Instant,
        granted: LeaseInfo,
        min_hold: Duration,
    ) -> Outcome {
        if !min_hold.is_zero() {
            self.seal(&granted.lease_id, min_hold);
        } else if !granted.deadline.has_passed(now) && self.leases.contains(&granted.lease_id) {
            return Ok(granted);
        }

        let key = &granted.grants[0].key;
        self.touch(now, &granted.lease_id)
            .map_err(|error| match error {
                EngineError::Lost { reason } => lost(key, reason),
                _ => lost(key, LossReason::Expired),
            })
    }

    /// Calls [`Slot::seal`](pawl_lock::slot::Slot::seal) for each key of a lease, and returns the
    /// hold id of the last key.
    pub(crate) fn seal(&mut self, id: &LeaseId, min_hold: Duration) -> Option<HoldId> {
        let keys = &self.leases.get(id).ok()?.keys;

        let mut hold = None;
        self.slots
            .change(keys, |slot, lease| hold = slot.seal(lease, min_hold));
        hold
    }
}

fn lost(key: &Key, reason: LossReason) -> EngineError {
    EngineError::LostWhileAcquiring {
        key: key.clone(),
        reason,
        retry_after: RETRY,
    }
}
