//! The holds that this sidecar has, as far as the answers of the server show.

use std::collections::HashMap;

use parking_lot::Mutex;
use pawl_lock::{
    HoldId, Instant, Key, Owner, Ttl,
    backend::{AcquireRequest, RenewRequest},
    lease::LockMode,
};
use tokio::sync::Notify;

/// The number of a heartbeat at the server.
pub(super) type Heartbeat = i64;

/// The holds of this sidecar.
#[derive(Default)]
pub(super) struct OwnHolds {
    holds: Mutex<Holds>,
    /// Notified when a hold begins or ends.
    pub(super) changed: Notify,
}

#[derive(Default)]
struct Holds {
    by_id: HashMap<HoldId, Hold>,
    /// Whether a hold that may be on a heartbeat has ended here without a release. A heartbeat would extend it for as long as it beats.
    has_orphan: bool,
}

struct Hold {
    key: Key,
    mode: LockMode,
    since: Instant,
    /// When it ends unless it is renewed.
    until: Instant,
    /// Whether a renewal was sent, which may have put it on a heartbeat.
    is_renewed: bool,
    /// Its heartbeat and its owner, by the last answer.
    confirmed: Option<(Heartbeat, Owner)>,
}

/// A hold that `pg_locks` shows.
pub(super) type Shown = (Key, LockMode);

impl OwnHolds {
    pub(super) fn granted(&self, request: &AcquireRequest, now: Instant) {
        let mut holds = self.holds.lock();
        let hold = holds.entry(request.hold, &request.key, request.mode, now);
        hold.extend(request.ttl, now);
        self.changed.notify_one();
    }

    /// Notes a release or an abandonment that was answered.
    pub(super) fn released(&self, hold: HoldId) {
        self.holds.lock().by_id.remove(&hold);
        self.changed.notify_one();
    }

    /// Notes a beat of this heartbeat. Returns whether that is all the request needs.
    pub(super) fn is_extended_by(
        &self,
        heartbeat: Heartbeat,
        request: &RenewRequest,
        now: Instant,
    ) -> bool {
        let mut holds = self.holds.lock();
        let is_on_it = |hold: &&mut Hold| matches!(&hold.confirmed, Some((own, owner)) if *own == heartbeat && *owner == request.owner);
        let hold = holds.by_id.get_mut(&request.hold).filter(is_on_it);
        hold.map(|hold| hold.extend(request.ttl, now)).is_some()
    }

    /// Notes a renewal before it is sent. Returns the heartbeat that the hold was last seen on.
    pub(super) fn renews(&self, request: &RenewRequest, now: Instant) -> Option<Heartbeat> {
        let mut holds = self.holds.lock();
        let hold = holds.entry(request.hold, &request.key, request.mode, now);
        hold.is_renewed = request.mode == LockMode::Exclusive;
        hold.confirmed.as_ref().map(|(heartbeat, _)| *heartbeat)
    }

    /// Notes that a renewal extended the hold, which is on this heartbeat.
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

    /// Notes that a renewal did not find the hold.
    pub(super) fn lost(&self, hold: HoldId) {
        let mut holds = self.holds.lock();
        let lost = holds.by_id.remove(&hold);
        holds.has_orphan |= lost.is_some_and(|hold| hold.is_renewed);
        self.changed.notify_one();
    }

    /// Forgets the holds that were not renewed in time.
    pub(super) fn forget_ended(&self, now: Instant) {
        let Holds { by_id, has_orphan } = &mut *self.holds.lock();
        for (_, ended) in by_id.extract_if(|_, hold| hold.until <= now) {
            *has_orphan |= ended.is_renewed;
        }
    }

    /// Whether the heartbeats must not beat again, since the last call.
    pub(super) fn take_orphan(&self, now: Instant) -> bool {
        self.forget_ended(now);
        std::mem::take(&mut self.holds.lock().has_orphan)
    }

    /// The holds in `shown` that have ended (false), and then those to show (true): granted before `before`, up to `most` in all.
    pub(super) fn to_show(
        &self,
        shown: &HashMap<HoldId, Shown>,
        most: usize,
        (before, now): (Instant, Instant),
    ) -> Vec<(HoldId, Shown, bool)> {
        let holds = &self.holds.lock().by_id;
        let has_ended = |id| holds.get(id).is_none_or(|hold| hold.until <= now);
        let ended = shown.iter().filter(|(id, _)| has_ended(*id));
        let mut changes: Vec<_> = ended.map(|(id, hold)| (*id, hold.clone(), false)).collect();
        let room = (most + changes.len()).saturating_sub(shown.len());
        let is_new = |(id, hold): &(&HoldId, &Hold)| {
            hold.since <= before && now < hold.until && !shown.contains_key(id)
        };
        let new = holds.iter().filter(is_new).take(room);
        changes.extend(new.map(|(id, hold)| (*id, (hold.key.clone(), hold.mode), true)));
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
