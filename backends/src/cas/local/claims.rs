//! Tracks the holds and queue entries of this process, and derives backend events for them.

use std::{collections::HashMap, time::Duration};

use pawl_lock::{
    HoldId, Instant, Key,
    backend::{AcquireRequest, BackendEvent},
    lease::LockMode,
    record::RecordUpdate,
};

/// The claims of this process, by key. A key without claims has no entry.
#[derive(Default)]
pub(super) struct OwnClaims {
    keys: HashMap<Key, KeyClaims>,
    /// The last session number that was assigned. [`BackendEvent::SessionLost`] reports the loss of
    /// all holds in a session, so each hold gets a session of its own.
    last_session: u64,
}

#[derive(Default)]
struct KeyClaims {
    claims: Vec<OwnClaim>,
    /// The remote waiter that was last reported to the slot.
    reported_waiter: Option<HoldId>,
}

/// A hold or a queue entry of this process.
struct OwnClaim {
    id: HoldId,
    role: ClaimRole,
    /// When the claim is cleaned up, unless the slot makes another call for it.
    overdue_at: Instant,
    /// The longest ttl that was requested.
    ttl: Duration,
    lock_delay: Duration,
    /// Whether a heartbeat may be extending the claim. If so, it may never expire, and must be
    /// removed from the record explicitly.
    may_have_heartbeat: bool,
}

enum ClaimRole {
    Queued(Box<AcquireRequest>),
    Held {
        mode: LockMode,
        session: u64,
        /// The record's revision when this process last wrote the hold.
        revision: u64,
    },
    /// Lost or being released. Changes to the claim cause no more events.
    Released,
}

/// A claim of this process for which the slot has stopped making calls.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct OverdueClaim {
    pub(crate) key: Key,
    pub(crate) hold: HoldId,
    /// Whether a heartbeat may be extending the claim.
    pub(crate) may_have_heartbeat: bool,
}

impl OwnClaims {
    /// Returns the number of keys in which this process has a claim.
    pub(super) fn key_count(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn contains(&self, key: &Key) -> bool {
        self.keys.contains_key(key)
    }

    /// Returns whether this process waits for the key.
    pub(super) fn is_queued(&self, key: &Key) -> bool {
        let mut claims = self
            .keys
            .get(key)
            .into_iter()
            .flat_map(|entry| &entry.claims);
        claims.any(|claim| matches!(claim.role, ClaimRole::Queued(_)))
    }

    /// Returns the keys that this process waits for.
    pub(super) fn queued_keys(&self) -> impl Iterator<Item = &Key> {
        self.keys.keys().filter(|key| self.is_queued(key))
    }

    /// Starts tracking an attempt if it requests a queue entry and is not tracked yet.
    pub(super) fn record_request(&mut self, request: &AcquireRequest, now: Instant) {
        if let Some(entry) = request.queue_entry
            && self.get_mut(&request.key, request.hold).is_none()
        {
            let role = ClaimRole::Queued(Box::new(request.clone()));
            self.insert(request, role, now.saturating_add(entry.ttl));
        }
    }

    /// Tracks an attempt as a hold. Returns its session number, which stays the same if the attempt
    /// already was a hold.
    pub(super) fn record_grant(
        &mut self,
        request: &AcquireRequest,
        revision: u64,
        now: Instant,
    ) -> u64 {
        let session = match self.remove(&request.key, request.hold) {
            Some(session) => session,
            None => {
                self.last_session += 1;
                self.last_session
            }
        };

        let mode = request.mode;
        self.insert(
            request,
            ClaimRole::Held {
                mode,
                session,
                revision,
            },
            now,
        );
        session
    }

    /// Stops tracking an attempt. Returns its session number if it was a hold.
    pub(super) fn remove(&mut self, key: &Key, id: HoldId) -> Option<u64> {
        let claims = &mut self.keys.get_mut(key)?.claims;
        let index = claims.iter().position(|claim| claim.id == id)?;
        let removed = claims.swap_remove(index);
        if claims.is_empty() {
            self.keys.remove(key);
        }

        match removed.role {
            ClaimRole::Held { session, .. } => Some(session),
            ClaimRole::Queued(_) | ClaimRole::Released => None,
        }
    }

    /// Records that a hold is lost or about to be released. It stays tracked until its claim is
    /// removed, because a heartbeat may extend it.
    pub(super) fn record_release(&mut self, key: &Key, id: HoldId) {
        if let Some(claim) = self.get_mut(key, id) {
            claim.role = ClaimRole::Released;
        }
    }

    /// Records that a heartbeat may extend a hold from now on. The hold becomes overdue if it is
    /// not renewed again within its ttl plus its lock delay.
    pub(super) fn record_renewal_start(
        &mut self,
        key: &Key,
        id: HoldId,
        ttl: Duration,
        now: Instant,
    ) {
        if let Some(claim) = self.get_mut(key, id) {
            claim.ttl = claim.ttl.max(ttl);
            claim.overdue_at = now.saturating_add(claim.ttl + claim.lock_delay);
            claim.may_have_heartbeat = true;
        }
    }

    /// Records the revision in which a renewal wrote the hold.
    pub(super) fn record_renewal_write(&mut self, key: &Key, id: HoldId, written: u64) {
        if let Some(claim) = self.get_mut(key, id)
            && let ClaimRole::Held { revision, .. } = &mut claim.role
        {
            *revision = written.max(*revision);
        }
    }

    /// Returns the claims that no longer get calls. They are sorted, so that simulations are
    /// deterministic.
    pub(super) fn overdue(&self, now: Instant) -> Vec<OverdueClaim> {
        let mut overdue = Vec::new();
        for (key, entry) in &self.keys {
            let claims = entry.claims.iter().filter(|claim| claim.overdue_at <= now);
            overdue.extend(claims.map(|claim| OverdueClaim {
                key: key.clone(),
                hold: claim.id,
                may_have_heartbeat: claim.may_have_heartbeat,
            }));
        }

        overdue.sort_unstable();
        overdue
    }

    /// Returns the events that follow from a changed record. A deleted record has the revision 0.
    pub(super) fn events(&mut self, key: &Key, view: &RecordUpdate<'_>) -> Vec<BackendEvent> {
        let Some(entry) = self.keys.get_mut(key) else {
            return Vec::new();
        };

        let mut events = Vec::new();
        let mut blocked_waiter = None;
        for claim in &entry.claims {
            match &claim.role {
                ClaimRole::Queued(request) if view.can_acquire(request) => {
                    events.push(BackendEvent::MayBeFree { key: key.clone() });
                }
                ClaimRole::Held { mode, .. } if let Some(stored) = view.record.claim(claim.id) => {
                    blocked_waiter = view.oldest_blocked_waiter(*mode);
                    if stored.has_break_request() {
                        events.push(BackendEvent::BreakRequested { key: key.clone() });
                    }
                }
                // The hold is missing. It is lost, unless this is a late event from before it was
                // written.
                ClaimRole::Held {
                    session, revision, ..
                } if view.record.revision > *revision || view.record.revision == 0 => {
                    events.push(BackendEvent::SessionLost { session: *session });
                }
                ClaimRole::Queued(_) | ClaimRole::Held { .. } | ClaimRole::Released => {}
            }
        }

        // Report each remote waiter only once.
        if let Some((id, remote_waiter)) = blocked_waiter
            && entry.reported_waiter != Some(id)
        {
            let key = key.clone();
            events.push(BackendEvent::Wanted { key, remote_waiter });
        }
        entry.reported_waiter = blocked_waiter.map(|(id, _)| id);

        events
    }

    /// Tracks a new claim, which becomes overdue one ttl after `needed_until`.
    fn insert(&mut self, request: &AcquireRequest, role: ClaimRole, needed_until: Instant) {
        let ttl = request.ttl.as_duration();
        let entry = self.keys.entry(request.key.clone()).or_default();

        entry.claims.push(OwnClaim {
            id: request.hold,
            role,
            overdue_at: needed_until.saturating_add(ttl),
            ttl,
            lock_delay: request.lock_delay,
            may_have_heartbeat: false,
        });
    }

    fn get_mut(&mut self, key: &Key, id: HoldId) -> Option<&mut OwnClaim> {
        let claims = &mut self.keys.get_mut(key)?.claims;
        claims.iter_mut().find(|claim| claim.id == id)
    }
}
