//! What the applications of a world observed, and the checks of it.

use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use pawl_lock::lease::LockMode;
use tokio::time::Instant;

/// The period in which an application relied on a lease. It is in true time, which is the
/// simulation's clock rather than the drifting clock of a process.
#[derive(Clone, Debug)]
pub(super) struct LeasePeriod {
    pub(super) key_index: usize,
    pub(super) mode: LockMode,
    pub(super) token: u64,
    pub(super) requested_at: Instant,
    pub(super) granted_at: Instant,
    /// The latest reported expiry.
    pub(super) expires_at: Instant,
    /// When the application released the lease, if it did.
    pub(super) released_at: Option<Instant>,
}

/// What the applications of one world observed.
#[derive(Default)]
pub(super) struct WorldHistory {
    pub(super) leases: Mutex<Vec<LeasePeriod>>,
    pub(super) next_waiter_id: AtomicU64,
}

impl LeasePeriod {
    fn end(&self) -> Instant {
        self.released_at.map_or(self.expires_at, |released_at| {
            released_at.min(self.expires_at)
        })
    }
}

impl WorldHistory {
    /// Forgets the leases that ended before `start`.
    pub(super) fn forget_before(&self, start: Instant) {
        self.leases.lock().retain(|lease| lease.end() > start);
    }

    pub(super) fn highest_token(&self, key_index: usize) -> Option<u64> {
        let leases = self.leases.lock();
        let key_leases = leases.iter().filter(|lease| lease.key_index == key_index);
        key_leases.map(|lease| lease.token).max()
    }

    pub(super) fn check(&self) -> Result<(), String> {
        check_exclusion_and_token_order(&self.leases.lock())
    }
}

/// Checks that no conflicting leases overlap (invariant: Mutual exclusion), and that later grants
/// have larger tokens (invariant: Increasing tokens).
fn check_exclusion_and_token_order(leases: &[LeasePeriod]) -> Result<(), String> {
    for (index, one) in leases.iter().enumerate() {
        for other in leases[..index]
            .iter()
            .filter(|other| other.key_index == one.key_index)
        {
            let violation = |what: &str| Err(format!("{what}:\n  {other:?}\n  {one:?}"));

            if one.token == other.token {
                return violation("a token was granted twice");
            }

            let has_decreased = |a: &LeasePeriod, b: &LeasePeriod| {
                a.granted_at < b.requested_at && a.token > b.token
            };
            if has_decreased(one, other) || has_decreased(other, one) {
                return violation("a token decreased");
            }

            let overlap = one.granted_at < other.end() && other.granted_at < one.end();
            if overlap && !one.mode.is_compatible(other.mode) {
                return violation("two conflicting leases overlap");
            }
        }
    }
    Ok(())
}
