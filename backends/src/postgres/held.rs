//! Tracks the holds of this sidecar, based on the server's responses.

use std::collections::HashMap;

use parking_lot::Mutex;
use pawl_lock::{
    HoldId, Instant, Key, Owner, Ttl,
    backend::{AcquireRequest, RenewRequest},
    lease::LockMode,
};
use tokio::sync::Notify;

/// The id of a row in the `heartbeats` table.
pub(super) type Heartbeat = i64;

/// The holds that this sidecar has, as far as it knows. They determine which renewals a beat
/// covers, and which advisory locks to take.
#[derive(Default)]
pub(super) struct OwnHolds {
    holds: Mutex<Holds>,
    /// Notified when a hold is granted, released or lost.
    pub(super) changed: Notify,
}

#[derive(Default)]
struct Holds {
    by_id: HashMap<HoldId, Hold>,
    /// Whether a hold that may be attached to a heartbeat was lost or expired locally without being
    /// released. Further beats would keep such an orphan alive at the server indefinitely.
    has_orphan: bool,
}

struct Hold {
    key: Key,
    mode: LockMode,
    since: Instant,
    /// When the hold expires unless it is renewed.
    until: Instant,
    /// Whether a renewal was sent that may have attached the hold to a heartbeat.
    is_renewed: bool,
    /// The hold's heartbeat and owner, as confirmed by the last renewal of its row.
    confirmed: Option<(Heartbeat, Owner)>,
}

/// The key and mode of an advisory lock that mirrors a hold in `pg_locks`.
pub(super) type Shown = (Key, LockMode);

impl OwnHolds {
    pub(super) fn granted(&self, request: &AcquireRequest, now: Instant) {
        let mut holds = self.holds.lock();
        let hold = holds.entry(request.hold, &request.key, request.mode, now);
        hold.extend(request.ttl, now);
        self.changed.notify_one();
    }

    /// Records that the server acknowledged the release or abandonment of a hold.
    pub(super) fn released(&self, hold: HoldId) {
        self.holds.lock().by_id.remove(&hold);
        self.changed.notify_one();
    }

    /// Extends the hold after a beat of `heartbeat`, if it is attached to that heartbeat and its
    /// owner is unchanged. Returns whether it was extended, in which case its row needs no update.
    pub(super) fn is_extended_by(
        &self,
        heartbeat: Heartbeat,
        request: &RenewRequest,
        now: Instant,
    ) -> bool {
        let mut holds = self.holds.lock();
        let is_attached = |hold: &&mut Hold| {
            matches!(
                &hold.confirmed,
                Some((id, owner)) if *id == heartbeat && *owner == request.owner
            )
        };

        let hold = holds.by_id.get_mut(&request.hold).filter(is_attached);
        hold.map(|hold| hold.extend(request.ttl, now)).is_some()
    }

    /// Records that a renewal is about to be sent. Returns the heartbeat that the hold was last
    /// known to be attached to.
    pub(super) fn renews(&self, request: &RenewRequest, now: Instant) -> Option<Heartbeat> {
        let mut holds = self.holds.lock();
        let hold = holds.entry(request.hold, &request.key, request.mode, now);
        hold.is_renewed = request.mode == LockMode::Exclusive;
        hold.confirmed.as_ref().map(|(heartbeat, _)| *heartbeat)
    }

    /// Records that a renewal extended the hold, and that the hold is now attached to `heartbeat`.
    pub(super) fn renewed(
        &self,
        request: &RenewRequest,
        heartbeat: Option<Heartbeat>,
        now: Instant,
    ) {
        let mut holds = self.holds.lock();
        let hold = holds.entry(request.hold, &request.key, request.mode, now);
        hold.is_renewed = request.mode == LockMode::Exclusive;
        hold.confirmed = heartbeat.map(|heartbeat| (heartbeat, request.owner.clone()));
        hold.extend(request.ttl, now);
    }

    /// Records that a renewal found the hold expired or missing.
    pub(super) fn lost(&self, hold: HoldId) {
        let mut holds = self.holds.lock();
        let lost = holds.by_id.remove(&hold);
        holds.has_orphan |= lost.is_some_and(|hold| hold.is_renewed);
        self.changed.notify_one();
    }

    /// Removes the holds that were not renewed in time.
    pub(super) fn forget_ended(&self, now: Instant) {
        let Holds { by_id, has_orphan } = &mut *self.holds.lock();
        for (_, expired) in by_id.extract_if(|_, hold| hold.until <= now) {
            *has_orphan |= expired.is_renewed;
        }
    }

    /// Returns whether a hold was orphaned since the last call. If so, the current heartbeats must
    /// never beat again.
    pub(super) fn take_orphan(&self, now: Instant) -> bool {
        self.forget_ended(now);
        std::mem::take(&mut self.holds.lock().has_orphan)
    }

    /// Returns the changes that bring the `mirrored` advisory locks up to date: first the locks to
    /// release (`false`), then the locks to take (`true`).
    ///
    /// Only holds that were granted no later than `granted_before` get a lock, and the total number
    /// of locks does not exceed `max_locks`.
    pub(super) fn to_show(
        &self,
        mirrored: &HashMap<HoldId, Shown>,
        max_locks: usize,
        granted_before: Instant,
        now: Instant,
    ) -> Vec<(HoldId, Shown, bool)> {
        let holds = &self.holds.lock().by_id;

        let is_gone = |id| holds.get(id).is_none_or(|hold| hold.until <= now);
        let stale = mirrored.iter().filter(|(id, _)| is_gone(*id));
        let mut changes: Vec<_> = stale.map(|(id, lock)| (*id, lock.clone(), false)).collect();

        let free_slots = (max_locks + changes.len()).saturating_sub(mirrored.len());
        let needs_lock = |(id, hold): &(&HoldId, &Hold)| {
            hold.since <= granted_before && now < hold.until && !mirrored.contains_key(id)
        };
        let missing = holds.iter().filter(needs_lock).take(free_slots);
        changes.extend(missing.map(|(id, hold)| (*id, (hold.key.clone(), hold.mode), true)));

        changes
    }
}

impl Holds {
    fn entry(&mut self, id: HoldId, key: &Key, mode: LockMode, now: Instant) -> &mut Hold {
        self.by_id.entry(id).or_insert_with(|| Hold {
            key: key.clone(),
            mode,
            since: now,
            until: now,
            is_renewed: false,
            confirmed: None,
        })
    }
}

impl Hold {
    fn extend(&mut self, ttl: Ttl, now: Instant) {
        self.until = self.until.max(now.saturating_add(ttl.as_duration()));
    }
}
