//! Turns the grant of a slot into a lease, and delivers it to the caller.

use std::{rc::Rc, time::Duration};

use pawl_lock::{Deadline, HoldId, Instant, Key, LossReason, lease::LeaseGrant, slot::WaiterId};

use super::table::AcquireResult;
use crate::engine::{
    Engine, EngineError, LeaseId, LeaseInfo, RenewOptions, SlotId,
    leases::{history::LeaseHistory, table::ActiveLease},
    slots::{
        LeaseHolder,
        leased_keys::{LeasedKey, LeasedKeys},
    },
    state::EngineState,
};

/// The retry delay suggested to a caller whose lease was lost before it could be delivered.
const LOST_RETRY_AFTER: Duration = Duration::from_millis(500);

/// A grant that its caller has taken from the `WaiterHandle`.
pub(crate) enum ClaimedGrant {
    /// The grant can be sent.
    Fresh(LeaseInfo),
    /// The grant must go through [`Engine::refresh_grant`] before it is sent.
    Stale(LeaseInfo),
}

/// A guard that releases a lease on drop, unless the lease has been delivered to its caller.
pub(crate) struct UndeliveredLease {
    engine: Engine,
    /// Cleared when the lease is delivered.
    lease_id: Option<LeaseId>,
}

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
            role: waiter.role,
            mode: waiter.mode,
            renew: waiter.renew,
            ttl: waiter.ttl,
            granted_instant: now,
            granted_at: self.clock.wall(),
            last_call_at: now,
            keys,
            connections: Vec::new(),
            is_acknowledged: false,
            // If the acquire came with an event stream, that stream is the first attached one.
            attached_streams: u32::from(waiter.is_attached),
            renewal_counter: None,
            events: None,
            mark: None,
            history: LeaseHistory::default(),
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

        if !lease.role.is_step() {
            lease.backend.shared.metrics.record_grant(waited);
        }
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
    ) -> Result<ClaimedGrant, EngineError> {
        let id = granted.lease_id;
        if !min_hold.is_zero() {
            self.check_wall_clocks(now, &id)?;
            self.seal(&id, min_hold);
        } else if granted.deadline.remaining(now) >= Deadline::validity(granted.ttl) / 2
            && self.leases.contains(&id)
        {
            return Ok(ClaimedGrant::Fresh(granted));
        }

        let current = self
            .touch(now, &id)
            .map_err(|error| undelivered_error(&granted, error))?;
        Ok(if self.is_fresh(now, &id) {
            ClaimedGrant::Fresh(current)
        } else {
            ClaimedGrant::Stale(current)
        })
    }

    /// Releases a lease and fails if its backend cannot tell when a `minHold` ends. This is checked
    /// after the grant, because only a call reveals the server's clock.
    fn check_wall_clocks(&mut self, now: Instant, id: &LeaseId) -> Result<(), EngineError> {
        let Ok(ActiveLease { backend, .. }) = self.leases.get(id) else {
            return Ok(());
        };

        let checked = backend.client.check_wall_clocks();
        checked
            .map_err(|error| backend.client.wrap_error(now, error.into()))
            .inspect_err(|_| self.release_now(now, id))
    }

    /// Returns whether every key of a lease [is fresh](pawl_lock::slot::Slot::is_fresh).
    fn is_fresh(&self, now: Instant, id: &LeaseId) -> bool {
        self.leases.get(id).is_ok_and(|lease| {
            lease.keys.as_slice().iter().all(|leased| {
                let entry = self.slots.get(leased.slot);
                entry.is_some_and(|entry| entry.slot.is_fresh(now, leased.lease))
            })
        })
    }

    /// Makes a lease the last one that each of its holds serves, and keeps its keys closed for
    /// `min_hold` from now. Returns the hold id of the last key. See
    /// [`Slot::seal`](pawl_lock::slot::Slot::seal).
    pub(crate) fn seal(&mut self, id: &LeaseId, min_hold: Duration) -> Option<HoldId> {
        let now = self.clock.now();
        let keys = &self.leases.get(id).ok()?.keys;

        let mut hold = None;
        self.slots
            .update_slots(keys, |slot, lease| hold = slot.seal(now, lease, min_hold));
        hold
    }
}

impl Engine {
    /// Returns a grant that may be sent to its caller. A stale one is renewed first (slot rule:
    /// Fresh grants). If that fails or the future is dropped, the lease is released.
    pub(crate) fn refresh_grant(
        &self,
        claimed: ClaimedGrant,
    ) -> impl Future<Output = AcquireResult> + use<> {
        let (ClaimedGrant::Fresh(granted) | ClaimedGrant::Stale(granted)) = &claimed;
        let undelivered = UndeliveredLease::new(self, granted.lease_id);
        let engine = self.clone();

        async move {
            let fresh = match claimed {
                ClaimedGrant::Fresh(granted) => granted,
                ClaimedGrant::Stale(granted) => engine.renew_stale_grant(&granted).await?,
            };
            undelivered.mark_delivered();
            Ok(fresh)
        }
    }

    async fn renew_stale_grant(&self, granted: &LeaseInfo) -> AcquireResult {
        let id = &granted.lease_id;
        let renewed = self
            .renew(id, RenewOptions::default())
            .await
            .map_err(|error| undelivered_error(granted, error))?;

        let state = self.state();
        let now = self.clock().now();
        if !state.is_fresh(now, id) {
            let backend = &state.leases.get(id)?.backend;
            return Err(backend
                .client
                .wrap_error(now, backend.client.timeout_error().into()));
        }
        Ok(renewed)
    }
}

impl UndeliveredLease {
    pub(crate) fn new(engine: &Engine, lease_id: LeaseId) -> Self {
        Self {
            engine: engine.clone(),
            lease_id: Some(lease_id),
        }
    }

    pub(crate) fn mark_delivered(mut self) {
        self.lease_id = None;
    }
}

impl Drop for UndeliveredLease {
    fn drop(&mut self) {
        if let Some(id) = &self.lease_id {
            // Nobody has used the lease, so its `minHold` does not apply.
            self.engine.state().seal(id, Duration::ZERO);
            self.engine.release_now(id);
        }
    }
}

/// Converts the error of an operation on a lease to the error for a caller that has not received
/// that lease yet.
fn undelivered_error(granted: &LeaseInfo, error: EngineError) -> EngineError {
    let key = &granted.grants[0].key;
    match error {
        EngineError::NotRenewed { error, retry_after } => {
            EngineError::Backend { error, retry_after }
        }
        EngineError::Lost { reason, .. } => lost_while_acquiring(key, reason),
        _ => lost_while_acquiring(key, LossReason::Expired),
    }
}

fn lost_while_acquiring(key: &Key, reason: LossReason) -> EngineError {
    EngineError::LostWhileAcquiring {
        key: key.clone(),
        reason,
        retry_after: LOST_RETRY_AFTER,
    }
}
