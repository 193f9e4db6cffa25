//! Applies record changes to the cache, and derives backend events from them.

use pawl_lock::{
    BackendToken, HoldId, Instant, Key,
    backend::{AcquireRequest, BackendEvent, HoldGrant},
    record::{Claim, RecordUpdate, RecordVersion},
};

use super::{Cached, Lock, Moment, OwnClaim, RecordName, Role, Snapshot};

/// The maximum number of cached records in which this process has no claim.
const MAX_IDLE: usize = 2_000;

impl Cached {
    pub(super) fn version(&self, name: &RecordName) -> Option<RecordVersion> {
        let RecordName::Lock(key) = name else {
            return None;
        };
        let known = self.locks.get(key)?.latest.as_ref()?;
        Some(known.version.clone())
    }

    /// Makes room for a new key. If there are too many records without a claim of this process,
    /// evicts the older half of them.
    pub(super) fn make_room(&mut self, key: &Key) {
        if self.locks.len() < self.in_use + MAX_IDLE || self.locks.contains_key(key) {
            return;
        }

        let idle = self.locks.values().filter(|lock| lock.own.is_empty());
        let mut shown: Vec<Instant> = idle.map(|lock| lock.shown).collect();
        self.in_use = self.locks.len() - shown.len();
        if shown.len() <= MAX_IDLE / 2 {
            return;
        }

        shown.sort_unstable();
        let middle = shown[shown.len() / 2];
        self.locks
            .retain(|_, lock| !lock.own.is_empty() || lock.shown > middle);
    }

    /// Applies a change that a watch reported, and returns the resulting events.
    pub(super) fn changed(
        &mut self,
        key: &Key,
        known: Option<Snapshot>,
        moment: Moment,
    ) -> Vec<BackendEvent> {
        let Self {
            locks,
            heartbeats,
            sessions,
            ..
        } = self;
        let Some(lock) = locks.get_mut(key) else {
            return Vec::new();
        };

        let record = known.as_ref().map(|known| known.record.clone());
        if !lock.saw(known, moment.now, moment.now) {
            return Vec::new();
        }

        let record = record.unwrap_or_default();
        let revision = record.revision;
        let draft = RecordUpdate::new(record, moment.view(&lock.seen, heartbeats), 0);

        let mut events = Vec::new();
        let mut wanted = None;
        for own in &mut lock.own {
            let claim = draft.record.claim(own.id);
            match &own.part {
                Role::Place(request) => {
                    // A late event may show a handover that had already expired when the last
                    // response arrived, so only accept newer revisions.
                    let is_new = |claim: &Claim| own.revision > 0 && claim.revision > own.revision;
                    let given = claim.filter(|claim| claim.is_held() && is_new(claim));
                    let token = given.and_then(|claim| BackendToken::try_new(claim.token).ok());
                    if let (Some(claim), Some(token)) = (given, token) {
                        // Track the claim as a hold from now on, so that waiters and a loss are
                        // reported for it.
                        *sessions += 1;
                        let granted = HoldGrant {
                            token,
                            previous: None,
                            session: *sessions,
                            valid_for: Some(claim.lifetime()),
                            wanted: draft.wanted(claim.mode).map(|(_, wanted)| wanted),
                        };
                        events.push(BackendEvent::Granted {
                            key: key.clone(),
                            hold: own.id,
                            sequence: request.queue_entry.map_or(0, |place| place.sequence),
                            granted,
                        });
                        own.part = Role::Hold {
                            mode: claim.mode,
                            session: *sessions,
                        };
                    } else if draft.can_acquire(request) {
                        events.push(BackendEvent::MayBeFree { key: key.clone() });
                    }
                }
                Role::Hold { session, .. } if claim.is_none() => {
                    // The hold is lost if this record is newer than its last confirmation, or was
                    // deleted (revision 0).
                    if own.revision < revision || revision == 0 {
                        events.push(BackendEvent::SessionLost { session: *session });
                    }
                }
                Role::Hold { mode, .. } => wanted = draft.wanted(*mode),
                Role::Released => {}
            }
        }

        // Report each remote waiter only once.
        let waiter = wanted.map(|(waiter, _)| waiter);
        if let Some((_, wanted)) = wanted.filter(|_| lock.notified != waiter) {
            let key = key.clone();
            events.push(BackendEvent::Wanted { key, wanted });
        }
        lock.notified = waiter;
        events
    }
}

impl Lock {
    /// Caches a record that has been unchanged since `unchanged_since`. Returns false, and changes
    /// nothing, if a newer revision is already cached.
    pub(super) fn saw(&mut self, known: Option<Snapshot>, at: Instant, now: Instant) -> bool {
        let latest = self.latest.as_ref().map(|latest| latest.record.revision);
        if known
            .as_ref()
            .is_some_and(|known| latest > Some(known.record.revision))
        {
            return false;
        }

        let claims = known.iter().flat_map(|known| known.record.parts());
        self.seen.observe(claims, at);
        self.latest = known;
        self.shown = now;
        true
    }

    pub(super) fn own(&mut self, id: HoldId) -> Option<&mut OwnClaim> {
        self.own.iter_mut().find(|own| own.id == id)
    }

    pub(super) fn take(&mut self, id: HoldId) -> Option<OwnClaim> {
        let index = self.own.iter().position(|own| own.id == id)?;
        Some(self.own.swap_remove(index))
    }
}

impl OwnClaim {
    pub(super) fn place(request: &AcquireRequest, revision: u64, now: Instant) -> Self {
        let ttl = request.ttl.as_duration();
        let keep = request
            .queue_entry
            .map(|place| place.ttl)
            .unwrap_or_default();

        Self {
            id: request.hold,
            part: Role::Place(Box::new(request.clone())),
            revision,
            until: now.saturating_add(keep + ttl),
            may_have_heartbeat: false,
            lock_delay: request.lock_delay,
            ttl,
        }
    }

    pub(super) const fn is_place(&self) -> bool {
        matches!(self.part, Role::Place(_))
    }
}
