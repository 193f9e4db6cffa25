//! A guess whether the claims in the way of an attempt are dead, for callers that do not wait.
//!
//! It compares wall times, so no grant depends on it: see [`crate::backend::Busy::is_overdue`].

use std::time::Duration;

use super::{Claim, LockRecord, UpdateContext};
use crate::backend::AcquireRequest;

/// Whether each conflicting claim has shown no sign of life for its time and the lock delay.
pub(super) fn is_overdue(
    record: &LockRecord,
    view: UpdateContext<'_>,
    request: &AcquireRequest,
) -> bool {
    let conflicts =
        |claim: &&Claim| claim.id != request.hold && !request.mode.is_compatible(claim.mode);
    record.claims.iter().filter(conflicts).all(|claim| {
        // The holder is silent during the rest of its `minHold`, and a try must not wait for that.
        if let Some(until_ms) = claim.rests_until_ms {
            return until_ms <= view.wall;
        }
        let beat_ms = claim
            .heartbeat
            .and_then(|anchor| view.heartbeats.beat_ms(anchor.id));
        let silent_ms = view
            .wall
            .saturating_sub(claim.since_ms.max(beat_ms.unwrap_or(0)));
        let silent = Duration::from_millis(u64::try_from(silent_ms).unwrap_or(0));
        silent > claim.lifetime().saturating_add(request.lock_delay)
    })
}
