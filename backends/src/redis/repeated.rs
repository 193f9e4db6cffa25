//! Attempts whose call was sent on two connections.

use std::collections::HashMap;

use parking_lot::{Mutex, MutexGuard};
use pawl_lock::HoldId;
use tokio::time::Instant;

use super::TOMBSTONE;

/// The maximum number of attempts that are remembered. Beyond that, every attempt counts as repeated.
const MAX_HOLDS: usize = 10_000;

/// Attempts whose call was sent on two connections. The first call may arrive after the hold was released, and would take the
/// key without an owner. So such a hold is abandoned instead of released, which leaves a tombstone.
#[derive(Default)]
pub(super) struct Repeated(Mutex<HashMap<HoldId, Instant>>);

impl Repeated {
    pub(super) fn note(&self, hold: HoldId) {
        let now = Instant::now();
        let mut holds = self.holds();
        if holds.len() >= MAX_HOLDS {
            holds.retain(|_, until| *until > now);
        }
        holds.insert(hold, now + TOMBSTONE);
    }

    /// Whether a call for this attempt may still be in flight.
    pub(super) fn contains(&self, hold: HoldId) -> bool {
        let holds = self.holds();
        !holds.is_empty()
            && (holds.len() > MAX_HOLDS
                || holds
                    .get(&hold)
                    .is_some_and(|until| *until > Instant::now()))
    }

    /// Forgets an attempt that has a tombstone: its late calls have no effect.
    pub(super) fn settled(&self, hold: HoldId) {
        self.holds().remove(&hold);
    }

    fn holds(&self) -> MutexGuard<'_, HashMap<HoldId, Instant>> {
        self.0.lock()
    }
}
