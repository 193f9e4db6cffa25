//! Tracks the attempts whose call was sent on two connections.

use std::collections::HashMap;

use parking_lot::{Mutex, MutexGuard};
use pawl_lock::HoldId;
use tokio::time::Instant;

use super::TOMBSTONE_MARGIN;

/// The maximum number of attempts to track. While there are more, every attempt is treated as
/// repeated, which is safe.
const MAX_TRACKED_ATTEMPTS: usize = 10_000;

/// The attempts whose call was sent on two connections, each with the time until which the first
/// call may still arrive.
///
/// If that call arrived after the hold's release, it would acquire the key for nobody. So such a
/// hold is abandoned instead of released, which leaves a tombstone.
#[derive(Default)]
pub(super) struct RepeatedAttempts(Mutex<HashMap<HoldId, Instant>>);

impl RepeatedAttempts {
    pub(super) fn insert(&self, hold: HoldId) {
        let now = Instant::now();
        let mut holds = self.holds();
        if holds.len() >= MAX_TRACKED_ATTEMPTS {
            holds.retain(|_, until| *until > now);
        }

        holds.insert(hold, now + TOMBSTONE_MARGIN);
    }

    /// Returns whether a call of this attempt may still be in flight.
    pub(super) fn contains(&self, hold: HoldId) -> bool {
        let holds = self.holds();
        !holds.is_empty()
            && (holds.len() > MAX_TRACKED_ATTEMPTS
                || holds
                    .get(&hold)
                    .is_some_and(|until| *until > Instant::now()))
    }

    /// Forgets an attempt once it has a tombstone, because its delayed calls can no longer take
    /// effect.
    pub(super) fn remove(&self, hold: HoldId) {
        self.holds().remove(&hold);
    }

    fn holds(&self) -> MutexGuard<'_, HashMap<HoldId, Instant>> {
        self.0.lock()
    }
}
