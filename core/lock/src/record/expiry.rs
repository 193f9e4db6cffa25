//! Decides when a claim expires.
//!
//! There is one rule. A claim has expired when this process has seen it unchanged for its lifetime.
//! If it refers to a heartbeat, that must also have been silent for the ttl, and then stopped.

use std::time::Duration;

use super::{Claim, LockRecord, UpdateContext, heartbeat::HeartbeatId};
use crate::{HoldId, Instant, observation::Observations};

/// Since when this process has seen the parts of one lock record unchanged.
///
/// Forgetting this is safe, but restarts the wait for the claims of dead processes.
#[derive(Default, Debug)]
pub struct RecordObservations {
    /// The revision of each claim.
    claims: Observations<HoldId, u64>,
    /// The last [`HoldsVersion`], and when it was first seen.
    holds: Option<(HoldsVersion, Instant)>,
}

/// Changes with every grant and every release, and never returns to an earlier value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct HoldsVersion {
    last_token: u64,
    hold_count: usize,
}

/// A heartbeat that the backend must read or stop before a decision is valid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeartbeatQuery {
    /// The id of the heartbeat.
    pub id: HeartbeatId,
    /// The ttl of the holds that refer to it.
    pub ttl: Duration,
    /// Whether the heartbeat must be stopped, because it has not beaten for that ttl. Otherwise it
    /// only needs to be read.
    pub must_stop: bool,
}

impl RecordObservations {
    /// Records the contents that `record` is known to have had at `seen_at`.
    pub fn observe(&mut self, record: &LockRecord, seen_at: Instant) {
        let revisions = record.claims.iter().map(|claim| (claim.id, claim.revision));
        self.claims.observe(revisions, seen_at);

        let since = self.holds_unchanged_since(record).unwrap_or(seen_at);
        self.holds = Some((HoldsVersion::of(record), since));
    }

    /// Records that this process writes its claims `ids` in `revision`. Once they are observed,
    /// they count from `sent_at`.
    pub fn record_writes(&mut self, ids: &[HoldId], revision: u64, sent_at: Instant) {
        let revisions = ids.iter().map(|id| (*id, revision));
        self.claims.record_writes(revisions, sent_at);
    }

    /// Returns since when there has been no grant or release, or `None` if `record` contains one
    /// that has not been observed yet.
    fn holds_unchanged_since(&self, record: &LockRecord) -> Option<Instant> {
        let (version, since) = self.holds?;
        (version == HoldsVersion::of(record)).then_some(since)
    }
}

impl HoldsVersion {
    fn of(record: &LockRecord) -> Self {
        Self {
            last_token: record.token,
            hold_count: record.holds().count(),
        }
    }
}

impl UpdateContext<'_> {
    /// Returns when the claim's time runs out, unless it is written or extended again.
    pub(super) fn expires_at(&self, claim: &Claim) -> Instant {
        let own_end = self.own_end(claim);

        // A released hold lasts until its `minHold` ends.
        if let Some(until_ms) = claim.min_hold_until_ms {
            return own_end.min(self.min_hold_end(until_ms, claim.ttl));
        }

        match claim.heartbeat.map(|id| self.heartbeats.expiry(id)) {
            None => own_end,
            Some(Some(heartbeat)) => own_end.max(heartbeat.at),
            // An unknown heartbeat may have beaten just now.
            Some(None) => self.now.saturating_add(claim.ttl),
        }
    }

    /// Returns whether the claim has time left.
    pub(super) fn is_valid(&self, claim: &Claim) -> bool {
        self.expires_at(claim) > self.now
    }

    /// Returns when the claim expired, or `None` if its owner may still rely on it. Between
    /// [being valid](Self::is_valid) and having expired, a claim waits for its heartbeat to be
    /// stopped.
    pub(super) fn expired_at(&self, claim: &Claim) -> Option<Instant> {
        let heartbeat = claim.heartbeat.and_then(|id| self.heartbeats.expiry(id));
        let may_beat = heartbeat.is_some_and(|heartbeat| heartbeat.may_beat);

        Some(self.expires_at(claim)).filter(|end| *end <= self.now && !may_beat)
    }

    /// Returns what must be done with the claim's heartbeat before the claim can be judged.
    pub(super) fn heartbeat_query(&self, claim: &Claim) -> Option<HeartbeatQuery> {
        let id = claim.heartbeat?;
        let must_stop = !self.is_valid(claim) && self.expired_at(claim).is_none();

        (must_stop || self.heartbeats.needs_read(id, self.now)).then_some(HeartbeatQuery {
            id,
            ttl: claim.ttl,
            must_stop,
        })
    }

    /// Returns when the claim would expire without a heartbeat.
    pub(super) fn own_end(&self, claim: &Claim) -> Instant {
        self.unchanged_since(claim).saturating_add(claim.lifetime())
    }

    /// Returns since when this process has seen the claim unchanged.
    pub(super) fn unchanged_since(&self, claim: &Claim) -> Instant {
        let claims = &self.observations.claims;
        claims
            .unchanged_since(&claim.id, &claim.revision)
            .unwrap_or(self.now)
    }

    /// Returns since when this process has seen the key free, counted from the end of the lock
    /// delay if a hold was lost. Returns `None` if the key is held.
    pub(super) fn free_since(&self, record: &LockRecord, lock_delay: Duration) -> Option<Instant> {
        let last_change = self.observations.holds_unchanged_since(record);

        record
            .holds()
            .try_fold(last_change.unwrap_or(self.now), |since, hold| {
                Some(since.max(self.reopens_at(hold, lock_delay)?))
            })
    }

    /// Returns when an expired hold stops keeping the key closed, or `None` if it has not expired.
    /// The lock delay follows a lost hold, but not a released one that completes its `minHold`.
    pub(super) fn reopens_at(&self, hold: &Claim, lock_delay: Duration) -> Option<Instant> {
        let end = self.expired_at(hold)?;
        let is_released = hold.min_hold_until_ms.is_some();
        Some(if is_released {
            end
        } else {
            end.saturating_add(lock_delay)
        })
    }

    /// Converts the end of a `minHold` to the boot clock. It was stamped `length` before that end.
    fn min_hold_end(self, until_ms: i64, length: Duration) -> Instant {
        let length_ms = i64::try_from(length.as_millis()).unwrap_or(i64::MAX);
        let stamped_ms = until_ms.saturating_sub(length_ms);
        let wall_ms = self.wall_bounds.earliest_after(stamped_ms);

        let distance = Duration::from_millis(until_ms.abs_diff(wall_ms));
        if until_ms >= wall_ms {
            self.now.saturating_add(distance)
        } else {
            self.now.saturating_sub(distance)
        }
    }
}
