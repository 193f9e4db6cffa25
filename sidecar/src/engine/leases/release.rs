//! Ends leases, either because the owner releases them or because they are lost.

use std::{sync::Arc, time::Duration};

use pawl_lock::{BackendError, Instant, LeaseRef, LossReason, slot::SlotEvent};

use super::ended::LeaseEnd;
use crate::engine::{Engine, EngineError, LeaseId, SlotId, state::EngineState};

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
        self.begin_end(id, LeaseEnd::Released, SlotEvent::Release)
    }

    /// Ends a lease at its owner's request, as [`EngineState::end_lease`] does. Whatever the
    /// lease's state, the request shows that the owner has stopped its work.
    pub(crate) fn begin_end(
        &self,
        id: &LeaseId,
        end: LeaseEnd,
        event: fn(LeaseRef) -> SlotEvent,
    ) -> Result<Option<impl Future<Output = ()> + use<>>, EngineError> {
        let now = self.clock().now();
        let mut state = self.state();

        let calls_before = state.calls.len();
        let result = state.end_lease(now, id, end, event);
        state.release_lost_keys(now, id);
        result?;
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

    /// Releases a lease whose owner has stopped its work because the deadline was near. The lease
    /// counts as lost, and its lock delay starts now.
    ///
    /// Returns [`EngineError::Lost`] with the cause, or else how the lease had ended before.
    pub fn give_up(&self, id: &LeaseId) -> EngineError {
        let now = self.clock().now();
        let state = self.state();

        let keys = state.leases.get(id).map(|lease| lease.keys.ids());
        let reason = keys
            .into_iter()
            .flatten()
            .find_map(|(slot, lease)| state.slots.get(slot)?.slot.impending_loss(now, lease))
            .unwrap_or(LossReason::GivenUp);
        drop(state);

        // Whether or not the lease was still active, the ended leases say how it has ended.
        drop(self.begin_end(id, LeaseEnd::Lost(reason), SlotEvent::ReleaseWithDelay));
        self.state().leases.ended.error_for(id)
    }

    /// Releases a lease without waiting for the backend, for use in `Drop` when nobody has received
    /// it. Does nothing if the lease has ended.
    pub fn release_now(&self, id: &LeaseId) {
        let now = self.clock().now();
        self.state().release_now(now, id);
    }

    /// Like [`Engine::release_now`], for a lease whose owner has vanished. Its last writes may
    /// still be in flight, so the lock delay applies.
    pub fn release_with_delay(&self, id: &LeaseId) {
        let now = self.clock().now();
        let event = SlotEvent::ReleaseWithDelay;
        // An error only means that the lease has already ended.
        let _ = self
            .state()
            .end_lease(now, id, LeaseEnd::Disconnected, event);
    }

    /// Like [`Engine::release_with_delay`], for an owner that is cut off and may still be working.
    /// Its keys stay closed until its reported expiry or its release (invariant: Reported expiries
    /// are binding).
    pub fn release_at_expiry(&self, id: &LeaseId) {
        self.extend_notice(id, Duration::MAX);

        let now = self.clock().now();
        // An error only means that the lease has already ended.
        let _ = self.state().revoke_disconnected(now, id);
    }
}

impl EngineState {
    /// Sends `event` to the slot of every key of an active lease, and records that the lease ended
    /// as `end` says.
    fn end_lease(
        &mut self,
        now: Instant,
        id: &LeaseId,
        end: LeaseEnd,
        event: fn(LeaseRef) -> SlotEvent,
    ) -> Result<(), EngineError> {
        let cause = self.loss_cause(id, end);
        self.push_lease_event(id, event)?;
        self.settle(now);

        // A slot expires its leases before it handles an event. If the lease had expired at `now`,
        // it has just been closed as lost, and this call returns that error.
        let lease = self.leases.close(now, id, end, cause)?;
        for leased in lease.keys.as_slice() {
            self.slots.remove_holder(leased.slot, leased.lease);
        }
        self.settle(now);

        Ok(())
    }

    /// Revokes the keys of a lease whose stream has closed. That counts as no loss, because its
    /// owner may as well have exited.
    fn revoke_disconnected(&mut self, now: Instant, id: &LeaseId) -> Result<(), EngineError> {
        // A lease that has expired by now is closed as lost instead.
        self.push_lease_event(id, SlotEvent::Touch)?;
        self.settle(now);

        let lease = self.leases.close(now, id, LeaseEnd::Disconnected, None)?;
        self.leases.ended.set_lost_keys(*id, lease.keys.ids());
        for (slot, lease) in lease.keys.ids() {
            let reason = LossReason::NotRenewed;
            self.slots.push(slot, SlotEvent::Revoke { lease, reason });
            self.slots.remove_holder(slot, lease);
        }
        self.settle(now);

        Ok(())
    }

    /// Returns the error of the last renewal, if that explains why an active lease ends as `end`.
    fn loss_cause(&self, id: &LeaseId, end: LeaseEnd) -> Option<Arc<BackendError>> {
        if end != LeaseEnd::Lost(LossReason::Expired) {
            return None;
        }

        let mut keys = self.leases.get(id).ok()?.keys.as_slice().iter();
        keys.find_map(|leased| self.slots.get(leased.slot)?.slot.last_error().cloned())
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

    /// Releases a lease that nobody has received.
    pub(crate) fn release_now(&mut self, now: Instant, id: &LeaseId) {
        // An error only means that the lease has already ended.
        let _ = self.end_lease(now, id, LeaseEnd::Undelivered, SlotEvent::Release);
    }

    /// Ends a lease because one of its keys was lost, and revokes its other keys.
    pub(crate) fn handle_lease_key_lost(
        &mut self,
        now: Instant,
        id: LeaseId,
        lost_key: (SlotId, LeaseRef),
        reason: LossReason,
    ) {
        let end = LeaseEnd::Lost(reason);
        let cause = self.loss_cause(&id, end);
        let Ok(lease) = self.leases.close(now, &id, end, cause) else {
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
