//! The end of a lease: by its owner, or by a loss.

use pawl_lock::{Instant, LeaseRef, LossReason, slot::Event};

use super::{LeaseError, LeaseId, SlotId, ended::End, leases::Answers, state::EngineState};

impl EngineState {
    /// Releases every key of a lease. With `confirm`, returns the backend's answers, and a lease that was released in this way
    /// before is no error. There are none if the backend has confirmed the release.
    pub(super) fn release(
        &mut self,
        now: Instant,
        id: &LeaseId,
        confirm: bool,
    ) -> Result<Option<Answers>, LeaseError> {
        let answers = if confirm { self.leases.ask(id)? } else { None };
        if confirm && !self.leases.contains(id) {
            return Ok(answers);
        }
        self.for_keys(id, |lease| Event::Release { lease, confirm })?;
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
    pub(super) fn give_up(&mut self, now: Instant, id: &LeaseId) {
        // An error means that the lease ended before.
        let _ = self.release(now, id, false);
    }

    /// A slot lost one key of a lease, which ends the whole lease.
    pub(super) fn lost(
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
                self.slots.push(slot, Event::Revoke { lease, reason });
            }
            self.slots.unhold(slot, lease);
        }
    }
}
