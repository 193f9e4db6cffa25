//! Applies record changes to the cache, and derives backend events from them.

use pawl_lock::{
    BackendToken, HoldId, Instant, Key,
    backend::{AcquireRequest, BackendEvent, HoldGrant},
    record::{Claim, RecordUpdate, RecordVersion},
};

use super::{
    CacheState, CachedLock, ClaimRole, DecisionContext, OwnClaim, RecordName, RecordSnapshot,
    UNCONFIRMED_REVISION,
};

/// The maximum number of cached records in which this process has no claim.
const MAX_IDLE_RECORDS: usize = 2_000;

impl CacheState {
    pub(super) fn version(&self, name: &RecordName) -> Option<RecordVersion> {
        let RecordName::Lock(key) = name else {
            return None;
        };
        let snapshot = self.locks.get(key)?.latest.as_ref()?;
        Some(snapshot.version.clone())
    }

    /// Makes room for a new key. If there are too many records without a claim of this process,
    /// evicts the older half of them.
    pub(super) fn make_room(&mut self, key: &Key) {
        if self.locks.len() < self.in_use_count + MAX_IDLE_RECORDS || self.locks.contains_key(key) {
            return;
        }

        let idle = self
            .locks
            .values()
            .filter(|lock| lock.own_claims.is_empty());
        let mut idle_times: Vec<Instant> = idle.map(|lock| lock.received_at).collect();
        self.in_use_count = self.locks.len() - idle_times.len();
        if idle_times.len() <= MAX_IDLE_RECORDS / 2 {
            return;
        }

        idle_times.sort_unstable();
        let median = idle_times[idle_times.len() / 2];
        self.locks
            .retain(|_, lock| !lock.own_claims.is_empty() || lock.received_at > median);
    }

    /// Applies a change that a watch reported, and returns the resulting events.
    pub(super) fn apply_change(
        &mut self,
        key: &Key,
        snapshot: Option<RecordSnapshot>,
        context: DecisionContext,
    ) -> Vec<BackendEvent> {
        let Self {
            locks,
            heartbeats,
            last_session,
            ..
        } = self;
        let Some(lock) = locks.get_mut(key) else {
            return Vec::new();
        };

        let record = snapshot.as_ref().map(|snapshot| snapshot.record.clone());
        if !lock.observe(snapshot, context.now, context.now) {
            return Vec::new();
        }

        let record = record.unwrap_or_default();
        let revision = record.revision;
        // The update is only inspected and never written, so it needs no random number.
        let update = RecordUpdate::new(
            record,
            context.to_update_context(&lock.observations, heartbeats),
            0,
        );

        let mut events = Vec::new();
        let mut blocked_waiter = None;
        for own in &mut lock.own_claims {
            let claim = update.record.claim(own.id);
            match &own.role {
                ClaimRole::Queued(request) => {
                    // A late event may show a handover that had already expired when the last
                    // response arrived, so only accept newer revisions.
                    let is_new = |claim: &Claim| {
                        own.revision != UNCONFIRMED_REVISION && claim.revision > own.revision
                    };
                    let handed_over = claim.filter(|claim| claim.is_held() && is_new(claim));
                    let token =
                        handed_over.and_then(|claim| BackendToken::try_new(claim.token).ok());
                    if let (Some(claim), Some(token)) = (handed_over, token) {
                        // Track the claim as a hold from now on, so that waiters and a loss are
                        // reported for it.
                        *last_session += 1;
                        let granted = HoldGrant {
                            token,
                            previous: None,
                            session: *last_session,
                            valid_for: Some(claim.lifetime()),
                            remote_waiter: update
                                .oldest_blocked_waiter(claim.mode)
                                .map(|(_, remote_waiter)| remote_waiter),
                        };
                        events.push(BackendEvent::Granted {
                            key: key.clone(),
                            hold: own.id,
                            sequence: request.queue_entry.map_or(0, |entry| entry.sequence),
                            granted,
                        });
                        own.role = ClaimRole::Held {
                            mode: claim.mode,
                            session: *last_session,
                        };
                    } else if update.can_acquire(request) {
                        events.push(BackendEvent::MayBeFree { key: key.clone() });
                    }
                }
                ClaimRole::Held { session, .. } if claim.is_none() => {
                    // The hold is lost if this record is newer than its last confirmation, or was
                    // deleted (revision 0).
                    if own.revision < revision || revision == 0 {
                        events.push(BackendEvent::SessionLost { session: *session });
                    }
                }
                ClaimRole::Held { mode, .. } => {
                    blocked_waiter = update.oldest_blocked_waiter(*mode);
                }
                ClaimRole::Released => {}
            }
        }

        // Report each remote waiter only once.
        let waiter_id = blocked_waiter.map(|(id, _)| id);
        if let Some((_, remote_waiter)) = blocked_waiter
            && lock.reported_waiter != waiter_id
        {
            events.push(BackendEvent::Wanted {
                key: key.clone(),
                remote_waiter,
            });
        }
        lock.reported_waiter = waiter_id;
        events
    }
}

impl CachedLock {
    /// Caches a record that has been unchanged since `unchanged_since`. Returns false, and changes
    /// nothing, if a newer revision is already cached.
    pub(super) fn observe(
        &mut self,
        snapshot: Option<RecordSnapshot>,
        unchanged_since: Instant,
        now: Instant,
    ) -> bool {
        let latest = self.latest.as_ref().map(|latest| latest.record.revision);
        if snapshot
            .as_ref()
            .is_some_and(|snapshot| latest > Some(snapshot.record.revision))
        {
            return false;
        }

        let claims = snapshot
            .iter()
            .flat_map(|snapshot| snapshot.record.claim_revisions());
        self.observations.observe(claims, unchanged_since);
        self.latest = snapshot;
        self.received_at = now;
        true
    }

    pub(super) fn own_claim_mut(&mut self, id: HoldId) -> Option<&mut OwnClaim> {
        self.own_claims.iter_mut().find(|own| own.id == id)
    }

    pub(super) fn take_own_claim(&mut self, id: HoldId) -> Option<OwnClaim> {
        let index = self.own_claims.iter().position(|own| own.id == id)?;
        Some(self.own_claims.swap_remove(index))
    }
}

impl OwnClaim {
    pub(super) fn queued(request: &AcquireRequest, revision: u64, now: Instant) -> Self {
        let ttl = request.ttl.as_duration();
        let entry_ttl = request
            .queue_entry
            .map(|entry| entry.ttl)
            .unwrap_or_default();

        Self {
            id: request.hold,
            role: ClaimRole::Queued(Box::new(request.clone())),
            revision,
            overdue_at: now.saturating_add(entry_ttl + ttl),
            may_have_heartbeat: false,
            lock_delay: request.lock_delay,
            ttl,
        }
    }

    pub(super) const fn is_queued(&self) -> bool {
        matches!(self.role, ClaimRole::Queued(_))
    }
}
