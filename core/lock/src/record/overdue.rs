//! Estimates whether the claims that block an attempt have dead owners. This is a hint for callers
//! that do not wait.
//!
//! The estimate compares wall times, so no grant depends on it. See
//! [`crate::backend::BusyInfo::is_overdue`].

use std::time::Duration;

use super::{Claim, LockRecord, UpdateContext};
use crate::backend::AcquireRequest;

/// Returns whether every conflicting claim has been inactive for longer than its lifetime plus the
/// lock delay.
pub(super) fn is_overdue(
    record: &LockRecord,
    context: UpdateContext<'_>,
    request: &AcquireRequest,
) -> bool {
    let conflicts =
        |claim: &&Claim| claim.id != request.hold && !request.mode.is_compatible(claim.mode);

    record.claims.iter().filter(conflicts).all(|claim| {
        // A hold that was released within its `minHold` is inactive by design. It must not count as
        // overdue before that time ends, or a try-lock would wait for it.
        if let Some(until_ms) = claim.min_hold_until_ms {
            return until_ms <= context.wall_ms;
        }

        let last_beat_ms = claim
            .heartbeat
            .and_then(|id| context.heartbeats.last_beat_ms(id));
        let inactive_ms = context
            .wall_ms
            .saturating_sub(claim.since_ms.max(last_beat_ms.unwrap_or(0)));
        let inactive_for = Duration::from_millis(u64::try_from(inactive_ms).unwrap_or(0));
        inactive_for > claim.lifetime().saturating_add(request.lock_delay)
    })
}
