//! The end of a lease: by its owner, or by a loss.

use pawl_lock::{
    Instant, LeaseRef, LossReason,
    slot::{ReleaseConfirmation, SlotEvent},
};

use crate::engine::{
    Engine, EngineError, LeaseId, SlotId,
    state::{EngineState, ended_leases::End, lease_table::Answers},
};

impl Engine {
    /// Releases a lease. The lease ends at the first poll. Its hold is released, handed to the next waiter or retained
    /// in the background, unless `confirm` asks to wait for the backend's confirmation. Dropping the future does not
    /// cancel the release.
    ///
    /// # Errors
    /// [`EngineError::Lost`] if the lease was lost before, because the caller must know that its last work was not
    /// protected; with `confirm` also if only the backend knows of the loss. [`EngineError::Released`] if it was released
    /// before, unless the same call with `confirm` did that; [`EngineError::UnknownLease`] once that is forgotten.
    /// [`EngineError::Unconfirmed`] with `confirm` only: the lease has ended, but the backend has not answered. The same call
    /// waits for its next answer.
    pub async fn release(&self, id: &LeaseId, confirm: bool) -> Result<(), EngineError> {
        match self.end(id, confirm)? {
            Some(sent) => sent.await,
            None => Ok(()),
        }
    }

    /// [`Engine::release`] in two steps: ends the lease, and returns what its caller must wait for, if anything.
    ///
    /// # Errors
    /// Those of [`Engine::release`].
    pub fn end(
        &self,
        id: &LeaseId,
        confirm: bool,
    ) -> Result<Option<impl Future<Output = Result<(), EngineError>> + use<>>, EngineError> {
        let now = self.clock().now();
        let mut state = self.state();
        let before = state.calls.len();
        let answers = state.release(now, id, confirm)?;
        if state.calls.len() == before && answers.is_none() {
            return Ok(None);
        }
        Ok(Some(async move {
            // The release is sent to the backend before the caller is answered, because the caller may then notify
            // another process, whose request must not reach the server first. In the first turn of the event loop
            // the releases of one moment are joined, in the second one they are written.
            for _ in 0..2 {
                tokio::task::yield_now().await;
            }
            let Some(mut answers) = answers else {
                return Ok(());
            };
            // Fails only after the last answer was seen.
            let _ = answers.changed().await;
            match answers.borrow().clone() {
                Some(ReleaseConfirmation::Lost(reason)) => Err(EngineError::Lost { reason }),
                Some(ReleaseConfirmation::Unknown(error)) => {
                    Err(EngineError::Unconfirmed { error })
                }
                Some(ReleaseConfirmation::Released) | None => Ok(()),
            }
        }))
    }

    /// [`Engine::release`] for a `Drop`: releases a lease whose owner is gone. Does nothing if the lease has ended.
    pub fn give_up(&self, id: &LeaseId) {
        let now = self.clock().now();
        self.state().give_up(now, id);
    }
}

impl EngineState {
    /// Releases every key of a lease. With `confirm`, returns the backend's answers, and a lease that was released in this way
    /// before is no error. There are none if the backend has confirmed the release.
    fn release(
        &mut self,
        now: Instant,
        id: &LeaseId,
        confirm: bool,
    ) -> Result<Option<Answers>, EngineError> {
        let answers = if confirm { self.leases.ask(id)? } else { None };
        if confirm && !self.leases.contains(id) {
            return Ok(answers);
        }
        self.for_keys(id, |lease| SlotEvent::Release { lease, confirm })?;
        self.settle(now);
        // A slot expires its leases before it handles an event, so a lease that had expired at `now` is closed as lost here.
        let lease = self.leases.close(now, id, End::Released)?;
        for leased in lease.keys.as_slice() {
            self.slots.unhold(leased.slot, leased.lease);
        }
        self.settle(now);
        Ok(answers)
    }

    /// [`EngineState::release`] for an owner that is gone.
    pub(crate) fn give_up(&mut self, now: Instant, id: &LeaseId) {
        // An error means that the lease ended before.
        let _ = self.release(now, id, false);
    }

    /// A slot lost one key of a lease, which ends the whole lease.
    pub(crate) fn lost(
        &mut self,
        now: Instant,
        id: LeaseId,
        lost: (SlotId, LeaseRef),
        reason: LossReason,
    ) {
        let Ok(lease) = self.leases.close(now, &id, End::Lost(reason)) else {
            return;
        };
        for leased in lease.keys.as_slice() {
            let (slot, lease) = (leased.slot, leased.lease);
            if (slot, lease) != lost {
                let reason = LossReason::Sibling;
                self.slots.push(slot, SlotEvent::Revoke { lease, reason });
            }
            self.slots.unhold(slot, lease);
        }
    }
}
