//! Confirmed releases, whose callers want to know whether the backend still had the hold.
//!
//! The slot finds out by renewing the hold before it releases it or grants another lease. The
//! release call itself cannot provide this information: if its response is lost, the retry finds no
//! hold, whether or not one existed before.

use std::sync::Arc;

use super::{
    Slot,
    action::{ReleaseConfirmation, SlotAction},
    phase::Phase,
};
use crate::{BackendError, LossReason};

/// The progress of confirming one released lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Progress {
    /// No renewal has started since the lease was released.
    Asked,
    /// A renewal has started since the release, but none has succeeded yet.
    Sent,
    /// The backend still had the hold. If the hold is now being released, the result is reported
    /// once that call has finished.
    Confirmed,
}

impl Slot {
    /// Returns whether a released lease is still waiting for a renewal to confirm the hold. Always
    /// false during a drain, which waits only for a renewal that is already in flight.
    pub(super) fn is_confirming(&self) -> bool {
        self.draining.is_none()
            && self
                .confirms
                .iter()
                .any(|(_, progress)| *progress != Progress::Confirmed)
    }

    /// Moves all confirmations that are in the state `from` to the state `to`.
    pub(super) fn advance_confirms(&mut self, from: Progress, to: Progress) {
        for (_, progress) in self
            .confirms
            .iter_mut()
            .filter(|(_, progress)| *progress == from)
        {
            *progress = to;
        }
    }

    /// Reports and removes the confirmations whose result is final. If the hold ended before it was
    /// confirmed, the lease is reported as lost with `reason`.
    pub(super) fn answer_confirms(&mut self, reason: LossReason, actions: &mut Vec<SlotAction>) {
        self.confirms.retain(|&(lease, progress)| {
            let answer = match (progress, &self.phase) {
                (Progress::Confirmed, Phase::Releasing { .. })
                | (Progress::Asked | Progress::Sent, Phase::Holding(_)) => return true,
                (Progress::Confirmed, _) => ReleaseConfirmation::Released,
                _ => ReleaseConfirmation::Lost(reason),
            };

            actions.push(SlotAction::Confirmed {
                lease,
                result: answer,
            });
            false
        });
    }

    /// Reports [`ReleaseConfirmation::Unknown`] for all pending confirmations, which stay pending.
    pub(super) fn confirms_unanswered(
        &self,
        error: &Arc<BackendError>,
        actions: &mut Vec<SlotAction>,
    ) {
        for &(lease, _) in &self.confirms {
            let answer = ReleaseConfirmation::Unknown(Arc::clone(error));
            actions.push(SlotAction::Confirmed {
                lease,
                result: answer,
            });
        }
    }
}
