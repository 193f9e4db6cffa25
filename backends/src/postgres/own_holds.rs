//! Tracks the holds of this sidecar, based on the server's responses.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;
use pawl_lock::{
    HoldId, Instant, Key, Owner,
    backend::{AcquireRequest, RenewRequest},
    lease::LockMode,
};
use tokio::sync::Notify;

/// The id of a row in the `heartbeats` table.
pub(super) type HeartbeatRowId = i64;

/// The holds that this sidecar has, as far as it knows. They determine which holds a heartbeat
/// extends, and which advisory locks to take.
#[derive(Default)]
pub(super) struct OwnHolds {
    table: Mutex<HoldTable>,
    /// Notified when a hold is granted, released or lost.
    pub(super) changed: Notify,
}

#[derive(Default)]
struct HoldTable {
    by_id: HashMap<HoldId, TrackedHold>,
    /// Whether a hold that may be attached to a heartbeat was lost or expired locally without being
    /// released. Further beats would keep such an orphan alive at the server indefinitely.
    has_orphan: bool,
    /// No hold expires before this instant, so that most beats need not scan the table.
    earliest_expiry: Instant,
}

struct TrackedHold {
    key: Key,
    mode: LockMode,
    granted_at: Instant,
    /// When the hold expires unless it is renewed.
    expires_at: Instant,
    /// See [`AcquireRequest::may_reuse`].
    may_reuse: bool,
    /// Whether a renewal was sent that may have attached the hold to a heartbeat.
    may_have_heartbeat: bool,
    /// The hold's heartbeat and owner, as confirmed by the last renewal of its row.
    confirmed_heartbeat: Option<(HeartbeatRowId, Owner)>,
    /// Whether the next renewal must read the row, even if a beat would extend the hold.
    needs_row_renewal: bool,
}

/// The key and mode of an advisory lock that mirrors a hold in `pg_locks`.
pub(super) type AdvisoryLock = (Key, LockMode);

impl OwnHolds {
    pub(super) fn record_grant(&self, request: &AcquireRequest, now: Instant) {
        let mut holds = self.table.lock();
        let ttl = request.ttl.as_duration();
        let hold = holds.insert_or_extend(request.hold, &request.key, request.mode, now, ttl);
        hold.may_reuse = request.may_reuse;
        self.changed.notify_one();
    }

    /// Returns whether any hold needs hints about remote waiters.
    pub(super) fn has_reusable_hold(&self) -> bool {
        self.table.lock().by_id.values().any(|hold| hold.may_reuse)
    }

    /// Records that the server acknowledged the release or abandonment of a hold.
    pub(super) fn record_release(&self, hold: HoldId) {
        self.table.lock().by_id.remove(&hold);
        self.changed.notify_one();
    }

    /// Returns whether a beat of `heartbeat` would renew the hold.
    pub(super) fn is_attached(&self, heartbeat: HeartbeatRowId, request: &RenewRequest) -> bool {
        let holds = self.table.lock();
        let hold = holds.by_id.get(&request.hold);
        hold.is_some_and(|hold| hold.is_attached(heartbeat, &request.owner))
    }

    /// Extends the hold after a beat of `heartbeat`, if it is attached to that heartbeat. Returns
    /// whether it was extended, in which case its row needs no update.
    pub(super) fn try_extend_by_heartbeat(
        &self,
        heartbeat: HeartbeatRowId,
        request: &RenewRequest,
        now: Instant,
    ) -> bool {
        let mut holds = self.table.lock();
        let hold = holds.by_id.get_mut(&request.hold);
        let attached = hold.filter(|hold| hold.is_attached(heartbeat, &request.owner));

        let ttl = request.ttl.as_duration();
        attached.map(|hold| hold.extend(ttl, now)).is_some()
    }

    /// Records that a renewal is about to be sent. Returns the heartbeat that the hold was last
    /// known to be attached to.
    pub(super) fn start_renewal(
        &self,
        request: &RenewRequest,
        now: Instant,
    ) -> Option<HeartbeatRowId> {
        let mut holds = self.table.lock();
        let hold = holds.insert_or_extend(
            request.hold,
            &request.key,
            request.mode,
            now,
            Duration::ZERO,
        );
        hold.may_have_heartbeat = request.mode == LockMode::Exclusive;
        hold.confirmed_heartbeat
            .as_ref()
            .map(|(heartbeat, _)| *heartbeat)
    }

    /// Records that a renewal extended the hold, and that the hold is now attached to `heartbeat`.
    pub(super) fn record_renewal(
        &self,
        request: &RenewRequest,
        heartbeat: Option<HeartbeatRowId>,
        now: Instant,
    ) {
        let mut holds = self.table.lock();
        let ttl = request.ttl.as_duration();
        let hold = holds.insert_or_extend(request.hold, &request.key, request.mode, now, ttl);
        hold.may_have_heartbeat = request.mode == LockMode::Exclusive;
        hold.confirmed_heartbeat = heartbeat.map(|heartbeat| (heartbeat, request.owner.clone()));
        hold.needs_row_renewal = false;
    }

    /// Makes the hold's next renewal read its row.
    pub(super) fn require_row_renewal(&self, hold: HoldId) {
        if let Some(hold) = self.table.lock().by_id.get_mut(&hold) {
            hold.needs_row_renewal = true;
        }
    }

    /// Records that a renewal found the hold expired or missing.
    pub(super) fn record_loss(&self, hold: HoldId) {
        let mut holds = self.table.lock();
        let lost = holds.by_id.remove(&hold);
        holds.has_orphan |= lost.is_some_and(|hold| hold.may_have_heartbeat);
        self.changed.notify_one();
    }

    /// Removes the holds that were not renewed in time.
    pub(super) fn remove_expired(&self, now: Instant) {
        let holds = &mut *self.table.lock();
        if now < holds.earliest_expiry {
            return;
        }

        for (_, expired) in holds.by_id.extract_if(|_, hold| hold.expires_at <= now) {
            holds.has_orphan |= expired.may_have_heartbeat;
        }

        let expiries = holds.by_id.values().map(|hold| hold.expires_at);
        holds.earliest_expiry = expiries.min().unwrap_or(now);
    }

    /// Returns whether a hold was orphaned since the last call. If so, the current heartbeats must
    /// never beat again.
    pub(super) fn take_orphan_flag(&self, now: Instant) -> bool {
        self.remove_expired(now);
        std::mem::take(&mut self.table.lock().has_orphan)
    }

    /// Returns the changes that bring the `mirrored` advisory locks up to date, as
    /// `(hold, lock, should_lock)`: first the locks to release, then the locks to take.
    ///
    /// Only holds that were granted no later than `granted_before` get a lock, and the total number
    /// of locks does not exceed `max_locks`.
    pub(super) fn advisory_lock_changes(
        &self,
        mirrored: &HashMap<HoldId, AdvisoryLock>,
        max_locks: usize,
        granted_before: Instant,
        now: Instant,
    ) -> Vec<(HoldId, AdvisoryLock, bool)> {
        let holds = &self.table.lock().by_id;

        let is_gone = |id| holds.get(id).is_none_or(|hold| hold.expires_at <= now);
        let stale = mirrored.iter().filter(|(id, _)| is_gone(*id));
        let mut changes: Vec<_> = stale.map(|(id, lock)| (*id, lock.clone(), false)).collect();

        let free_slots = (max_locks + changes.len()).saturating_sub(mirrored.len());
        let needs_lock = |(id, hold): &(&HoldId, &TrackedHold)| {
            hold.granted_at <= granted_before && now < hold.expires_at && !mirrored.contains_key(id)
        };
        let missing = holds.iter().filter(needs_lock).take(free_slots);
        changes.extend(missing.map(|(id, hold)| (*id, (hold.key.clone(), hold.mode), true)));

        changes
    }
}

impl HoldTable {
    /// Returns the hold, which is then tracked for at least `ttl`.
    fn insert_or_extend(
        &mut self,
        id: HoldId,
        key: &Key,
        mode: LockMode,
        now: Instant,
        ttl: Duration,
    ) -> &mut TrackedHold {
        let hold = self.by_id.entry(id).or_insert_with(|| TrackedHold {
            key: key.clone(),
            mode,
            granted_at: now,
            expires_at: now,
            may_reuse: false,
            may_have_heartbeat: false,
            confirmed_heartbeat: None,
            needs_row_renewal: false,
        });
        hold.extend(ttl, now);

        self.earliest_expiry = self.earliest_expiry.min(hold.expires_at);
        hold
    }
}

impl TrackedHold {
    /// Returns whether the hold's row is known to have this heartbeat and this owner, and need not
    /// be read.
    fn is_attached(&self, heartbeat: HeartbeatRowId, owner: &Owner) -> bool {
        !self.needs_row_renewal
            && matches!(
                &self.confirmed_heartbeat,
                Some((id, confirmed_owner)) if *id == heartbeat && confirmed_owner == owner
            )
    }

    fn extend(&mut self, ttl: Duration, now: Instant) {
        self.expires_at = self.expires_at.max(now.saturating_add(ttl));
    }
}
