//! Ends leases, either because the owner releases them or because they are lost.

use pawl_lock::{
    Instant, LeaseRef, LossReason,
    slot::{ReleaseConfirmation, SlotEvent},
};

use crate::engine::{
    Engine, EngineError, LeaseId, SlotId,
    state::{EngineState, ended_leases::LeaseEnd, lease_table::ConfirmationReceiver},
};

impl Engine {
    /// Releases a lease. The lease ends on the first poll, and dropping the future after that does
    /// not cancel the release.
    ///
    /// The hold is released, passed to the next waiter or retained in the background. With
    /// `confirm`, the call waits for the backend to confirm the release. If the lease was lost, its
    /// keys are no longer reserved for its owner, although the call fails.
    ///
    /// # Errors
    /// * [`EngineError::Lost`] if the lease had already been lost, because the caller must know
    ///   that its latest work was not protected. With `confirm`, this includes a loss that only the
    ///   backend knew about.
    /// * [`EngineError::Released`] if the lease had already been released, unless both calls use
    ///   `confirm`.
    /// * [`EngineError::UnknownLease`] if the lease never existed or is no longer remembered.
    /// * [`EngineError::Unconfirmed`], only with `confirm`, if the lease has ended but the backend
    ///   has not responded. Repeating the call waits for the backend's next response.
    pub async fn release(&self, id: &LeaseId, confirm: bool) -> Result<(), EngineError> {
        match self.begin_release(id, confirm)? {
            Some(pending) => pending.await,
            None => Ok(()),
        }
    }

    /// Performs the synchronous part of [`Engine::release`]. Ends the lease, and returns a future
    /// if the caller has to wait for the backend.
    ///
    /// # Errors
    /// Returns the same errors as [`Engine::release`].
    pub fn begin_release(
        &self,
        id: &LeaseId,
        confirm: bool,
    ) -> Result<Option<impl Future<Output = Result<(), EngineError>> + use<>>, EngineError> {
        let now = self.clock().now();
        let mut state = self.state();
        state.release_lost_keys(now, id);

        // There is nothing to wait for unless the release starts a backend call or needs a
        // confirmation.
        let calls_before = state.calls.len();
        let confirmations = state.release(now, id, confirm)?;
        if state.calls.len() == calls_before && confirmations.is_none() {
            return Ok(None);
        }

        Ok(Some(async move {
            // Let the release reach the backend before responding. The caller may notify another
            // process next, whose request must not arrive at the server first. This takes two
            // iterations of the event loop: one to batch concurrent releases, and one to write
            // them.
            for _ in 0..2 {
                tokio::task::yield_now().await;
            }

            let Some(mut confirmations) = confirmations else {
                return Ok(());
            };

            // This fails only if the final confirmation has already been seen.
            let _ = confirmations.changed().await;
            match confirmations.borrow().clone() {
                Some(ReleaseConfirmation::Lost(reason)) => Err(EngineError::Lost { reason }),
                Some(ReleaseConfirmation::Unknown(error)) => {
                    Err(EngineError::Unconfirmed { error })
                }
                Some(ReleaseConfirmation::Released) | None => Ok(()),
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

        let confirm = false;
        let result = state.release_keys(now, id, confirm, LeaseEnd::Lost(reason));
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
    /// Releases every key of a lease.
    ///
    /// With `confirm`, returns a receiver for the backend's confirmation, or `None` if the backend
    /// has already confirmed the release. Repeating such a release is not an error.
    fn release(
        &mut self,
        now: Instant,
        id: &LeaseId,
        confirm: bool,
    ) -> Result<Option<ConfirmationReceiver>, EngineError> {
        let confirmations = if confirm {
            self.leases.subscribe_to_confirmation(id)?
        } else {
            None
        };
        // This repeats a confirmed release, so the slots have already been told.
        if confirm && !self.leases.contains(id) {
            return Ok(confirmations);
        }

        self.release_keys(now, id, confirm, LeaseEnd::Released)?;
        Ok(confirmations)
    }

    /// Releases every key of an active lease, and records that the lease ended as `end` says.
    fn release_keys(
        &mut self,
        now: Instant,
        id: &LeaseId,
        confirm: bool,
        end: LeaseEnd,
    ) -> Result<(), EngineError> {
        self.push_lease_event(id, |lease| SlotEvent::Release { lease, confirm })?;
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

    /// Releases a lease whose owner is gone, without confirmation.
    pub(crate) fn release_now(&mut self, now: Instant, id: &LeaseId) {
        let confirm = false;
        // An error only means that the lease has already ended.
        let _ = self.release(now, id, confirm);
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
