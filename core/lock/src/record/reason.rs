//! Tells a hold that is in use from one that only keeps its key closed.
//!
//! The estimate that an owner is dead compares wall times, so no grant depends on it.

use std::time::Duration;

use super::{Claim, UpdateContext};
use crate::backend::BusyReason;

impl UpdateContext<'_> {
    /// Returns why a hold that has not expired refuses a conflicting attempt.
    pub(super) fn hold_reason(&self, hold: &Claim) -> BusyReason {
        if hold.min_hold_until_ms.is_some() {
            BusyReason::MinHold
        } else if let Some(vacancy) = hold.vacancy() {
            vacancy.into()
        } else if self.is_overdue(hold) {
            BusyReason::Overdue
        } else {
            BusyReason::Held
        }
    }

    /// Returns whether neither a write nor a beat has extended the hold for longer than its ttl.
    fn is_overdue(&self, hold: &Claim) -> bool {
        let last_beat_ms = hold
            .heartbeat
            .and_then(|id| self.heartbeats.last_beat_ms(id));
        let extended_ms = hold.extended_ms.max(last_beat_ms).unwrap_or(hold.since_ms);

        let inactive_ms = self.wall_ms.saturating_sub(extended_ms);
        Duration::from_millis(u64::try_from(inactive_ms).unwrap_or(0)) > hold.ttl
    }
}
