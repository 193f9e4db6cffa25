//! Ends leases, either because the owner releases them or because they are lost.

use pawl_lock::{Instant, LeaseRef, LossReason, slot::SlotEvent};

use crate::engine::{
    Engine, EngineError, LeaseId, SlotId,
    state::{EngineState, ended_leases::LeaseEnd},
};

impl Engine {
    /// Releases a lease. The lease ends on the first poll, and dropping the future after that does
    /// not cancel the release.
    ///
    /// The hold is released, passed to the next waiter or retained in the background. If the lease
    /// was lost, its keys are no longer reserved for its owner, although the call fails.
    ///
    /// # Errors
    /// * [`EngineError::Lost`] if the lease had already been lost, because the caller must know
    ///   that its latest work was not protected.
    /// * [`EngineError::Released`] if the lease had already been released.
    /// * [`EngineError::UnknownLease`] if the lease never existed or is no longer remembered.
    pub async fn release(&self, id: &LeaseId) -> Result<(), EngineError> {
        if let Some(sent) = self.begin_release(id)? {
            sent.await;
        }
        Ok(())
    }

    /// Performs the synchronous part of [`Engine::release`], which ends the lease. If that starts a
    /// backend call, returns a future that gives the call time to be sent.
    ///
    /// # Errors
    /// Returns the same errors as [`Engine::release`].
    pub fn begin_release(
        &self,
        id: &LeaseId,
    ) -> Result<Option<impl Future<Output = ()> + use<>>, EngineError> {
        let now = self.clock().now();
        let mut state = self.state();
        state.release_lost_keys(now, id);

        let calls_before = state.calls.len();
        state.release_keys(now, id, LeaseEnd::Released)?;
        if state.calls.len() == calls_before {
            return Ok(None);
        }

        Ok(Some(async {
            // Let the release reach the backend before responding. The caller may notify another
            // process next, whose request must not arrive at the server first. This takes two
            // iterations of the event loop: one to batch concurrent releases, and one to write
            // them.
            for _ in 0..2 {
                tokio::task::yield_now().await;
            }
        }))
    }

    /// Releases a lease whose owner has stopped its work because the deadline was near. The keys
    /// are freed as by [`Engine::release`], but the lease counts as lost.
    ///
    /// Returns [`EngineError::Lost`] with the cause, or else how the lease had ended before.
    pub fn give_up(&self, id: &LeaseId) -> EngineError {
        let now = self.clock().now();
        let mut state = self.state();

        let keys = state.leases.get(id).map(|lease| lease.keys.ids());
        let reason = keys
            .into_iter()
            .flatten()
            .find_map(|(slot, lease)| state.slots.get(slot)?.slot.impending_loss(now, lease))
            .unwrap_or(LossReason::GivenUp);

        let result = state.release_keys(now, id, LeaseEnd::Lost(reason));
        state.release_lost_keys(now, id);
        result.err().unwrap_or(EngineError::Lost { reason })
    }

    /// Releases a lease without waiting for the backend, for use in `Drop` when the owner is gone.
    /// Does nothing if the lease has ended.
    pub fn release_now(&self, id: &LeaseId) {
        let now = self.clock().now();
        self.state().release_now(now, id);
    }
}

impl EngineState {
    /// Releases every key of an active lease, and records that the lease ended as `end` says.
    fn release_keys(
        &mut self,
        now: Instant,
        id: &LeaseId,
        end: LeaseEnd,
    ) -> Result<(), EngineError> {
        self.push_lease_event(id, SlotEvent::Release)?;
        self.settle(now);

        // A slot expires its leases before it handles an event. If the lease had expired at `now`,
        // it has just been closed as lost, and this call returns that error.
        let lease = self.leases.close(now, id, end)?;
        for leased in lease.keys.as_slice() {
            self.slots.remove_holder(leased.slot, leased.lease);
        }
        self.settle(now);

        Ok(())
    }

    /// Ends the reservations of a lost lease. Only its owner's release may do that: the sidecar
    /// itself closes the stream after `lost`, while the owner may still be working (invariant:
    /// Reported expiries are binding).
    fn release_lost_keys(&mut self, now: Instant, id: &LeaseId) {
        let Some(keys) = self.leases.ended.take_lost_keys(id) else {
            return;
        };

        for (slot, lease) in keys {
            self.slots.push(slot, SlotEvent::ReleaseLost(lease));
        }
        self.settle(now);
    }

    /// Releases a lease whose owner is gone.
    pub(crate) fn release_now(&mut self, now: Instant, id: &LeaseId) {
        // An error only means that the lease has already ended.
        let _ = self.release_keys(now, id, LeaseEnd::Released);
    }

    /// Ends a lease because one of its keys was lost, and revokes its other keys.
    pub(crate) fn handle_lease_key_lost(
        &mut self,
        now: Instant,
        id: LeaseId,
        lost_key: (SlotId, LeaseRef),
        reason: LossReason,
    ) {
        let Ok(lease) = self.leases.close(now, &id, LeaseEnd::Lost(reason)) else {
            return;
        };
        let keys = lease.keys.ids();
        self.leases.ended.set_lost_keys(id, keys);

        for leased in lease.keys.as_slice() {
            let slot = leased.slot;
            let lease = leased.lease;
            if (slot, lease) != lost_key {
                let reason = LossReason::Sibling;
                self.slots.push(slot, SlotEvent::Revoke { lease, reason });
            }
            self.slots.remove_holder(slot, lease);
        }
    }
}
