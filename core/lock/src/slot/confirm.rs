//! Releases whose callers ask whether the backend had the hold until then.
//!
//! A renewal answers that, before the hold is released or serves another lease. The release itself cannot: if its answer is lost, the
//! next try finds no hold, whether there was one or not.

use std::sync::Arc;

use super::{
    Slot,
    action::{ReleaseConfirmation, SlotAction},
    phase::Phase,
};
use crate::{BackendError, LossReason};

/// How far the question about a released lease is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Progress {
    /// No renewal has begun since the release.
    Asked,
    Sent,
    /// The backend had the hold. The caller receives that when a release that follows was answered.
    Confirmed,
}

impl Slot {
    /// Whether a renewal must confirm the hold for a released lease. A drain waits only for one that is in flight.
    pub(super) fn is_confirming(&self) -> bool {
        self.draining.is_none()
            && self
                .confirms
                .iter()
                .any(|(_, progress)| *progress != Progress::Confirmed)
    }

    pub(super) fn advance_confirms(&mut self, from: Progress, to: Progress) {
        for (_, progress) in self.confirms.iter_mut().filter(|(_, at)| *at == from) {
            *progress = to;
        }
    }

    /// Reports the answers that are final. If the hold ended without a confirmation, the lease counts as lost for this reason.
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

    /// Reports that the backend did not answer yet.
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
