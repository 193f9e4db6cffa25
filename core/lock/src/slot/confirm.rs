//! Confirmed releases, whose callers want to know whether the backend still had the hold.
//!
//! The slot finds out by renewing the hold before it releases it or grants another lease. The
//! release call itself cannot provide this information: if its response is lost, the retry finds no
//! hold, whether or not one existed before.

use std::sync::Arc;

use super::{
    Slot,
    action::{ReleaseConfirmation, SlotAction},
    phase::SlotPhase,
};
use crate::{BackendError, LossReason};

/// The progress of confirming one released lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ConfirmationProgress {
    /// No renewal has started since the lease was released.
    Requested,
    /// A renewal has started since the release, but none has succeeded yet.
    RenewalSent,
    /// The backend still had the hold. If the hold is now being released, the result is reported
    /// once that call has finished.
    Confirmed,
}

impl Slot {
    /// Returns whether a released lease is still waiting for a renewal to confirm the hold. Always
    /// false during a drain, which waits only for a renewal that is already in flight.
    pub(super) fn is_confirming(&self) -> bool {
        self.drain_reason.is_none()
            && self
                .confirmations
                .iter()
                .any(|(_, progress)| *progress != ConfirmationProgress::Confirmed)
    }

    /// Moves all confirmations that are in the state `from` to the state `to`.
    pub(super) fn advance_confirmations(
        &mut self,
        from: ConfirmationProgress,
        to: ConfirmationProgress,
    ) {
        for (_, progress) in self
            .confirmations
            .iter_mut()
            .filter(|(_, progress)| *progress == from)
        {
            *progress = to;
        }
    }

    /// Reports and removes the confirmations whose result is final. If the hold ended before it was
    /// confirmed, the lease is reported as lost with `reason`.
    pub(super) fn finish_confirmations(
        &mut self,
        reason: LossReason,
        actions: &mut Vec<SlotAction>,
    ) {
        self.confirmations.retain(|&(lease, progress)| {
            let result = match (progress, &self.phase) {
                (ConfirmationProgress::Confirmed, SlotPhase::Releasing { .. })
                | (
                    ConfirmationProgress::Requested | ConfirmationProgress::RenewalSent,
                    SlotPhase::Holding(_),
                ) => return true,
                (ConfirmationProgress::Confirmed, _) => ReleaseConfirmation::Released,
                _ => ReleaseConfirmation::Lost(reason),
            };

            actions.push(SlotAction::ReleaseConfirmed { lease, result });
            false
        });
    }

    /// Reports [`ReleaseConfirmation::Unknown`] for all pending confirmations, which stay pending.
    pub(super) fn report_confirmations_unknown(
        &self,
        error: &Arc<BackendError>,
        actions: &mut Vec<SlotAction>,
    ) {
        for &(lease, _) in &self.confirmations {
            let result = ReleaseConfirmation::Unknown(Arc::clone(error));
            actions.push(SlotAction::ReleaseConfirmed { lease, result });
        }
    }
}
