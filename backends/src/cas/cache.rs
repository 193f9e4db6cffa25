//! Caches lock records, tracks this process's claims in them, and turns their changes into events.
//!
//! A stale cache cannot cause a wrong grant, because every write compares the version that it is
//! based on. The cache saves reads, and measures how long the claims of other processes have been
//! unchanged.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use pawl_kit::clock::Clock;
use pawl_lock::{
    HoldId, Instant, Key,
    backend::{AcquireRequest, BackendEvent, RemoteWaiter, RenewRequest},
    lease::LockMode,
    observation::Observations,
    record::{
        CapacityError, Claim, HeartbeatQuery, LockRecord, MAX_CLAIMS, RecordCodec as _,
        RecordParseError, RecordUpdate, RecordVersion, UpdateContext,
        heartbeat::{HeartbeatId, HeartbeatRecord, HeartbeatState, HeartbeatTable},
    },
};
use tokio::sync::Notify;

use super::{
    store::{RecordName, StoreWatcher, StoredRecord, WatchCommand},
    watches::{NEVER, WatchAction, WatchSchedule},
};
use crate::sink::EventSink;

mod state;

/// How long the first hold of a key must last before its record is watched, so that keys that are
/// used only once cost no watch. A reused key is watched immediately, because its hold may be
/// retained while idle, and only the watch reveals that a remote waiter needs the key.
const FIRST_WATCH_DELAY: Duration = Duration::from_millis(20);
/// How long a record stays watched after its last use.
const WATCH_LINGER: Duration = Duration::from_secs(5);
/// The revision of an [`OwnClaim`] whose first call is still in flight.
const UNCONFIRMED_REVISION: u64 = 0;

/// What this process knows about the records of one scope.
pub(super) struct RecordCache {
    pub(super) clock: Clock,
    pub(super) sink: Arc<EventSink>,
    /// The source of random numbers. Simulations replace it with a seeded one.
    pub(super) random: fn() -> u64,
    state: Mutex<CacheState>,
    /// Notified when a watch must start or stop earlier than was scheduled.
    schedule_changed: Notify,
    /// False for a local store, which reports all changes without watches.
    has_watches: bool,
}

#[derive(Default)]
struct CacheState {
    locks: HashMap<Key, CachedLock>,
    heartbeats: HeartbeatTable,
    watches: WatchSchedule,
    /// How many entries had a claim of this process when `make_room` last counted them.
    in_use_count: usize,
    /// The last session number that was assigned. [`BackendEvent::SessionLost`] reports the loss of
    /// all holds in a session, so each hold gets a session of its own.
    last_session: u64,
}

/// A parsed lock record and its version.
#[derive(Clone, Debug)]
pub(super) struct RecordSnapshot {
    pub(super) record: LockRecord,
    pub(super) version: RecordVersion,
}

/// The cache entry of one key.
#[derive(Default)]
struct CachedLock {
    latest: Option<RecordSnapshot>,
    /// Since when each claim has been seen unchanged.
    observations: Observations<HoldId, u64>,
    own_claims: Vec<OwnClaim>,
    /// The remote waiter that was last reported to the slot.
    reported_waiter: Option<HoldId>,
    /// When the record was last received from the server.
    received_at: Instant,
    /// Whether this process has used the key before.
    is_reused: bool,
}

/// A hold or a queue entry of this process.
struct OwnClaim {
    id: HoldId,
    role: ClaimRole,
    /// The [`LockRecord::revision`] at which the claim was last confirmed, or
    /// [`UNCONFIRMED_REVISION`].
    revision: u64,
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
    },
    /// Lost or being released. Changes to the claim cause no more events.
    Released,
}

/// A claim of this process for which the slot has stopped making calls.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct OverdueClaim {
    pub(super) key: Key,
    pub(super) hold: HoldId,
    /// Whether a heartbeat may be extending the claim.
    pub(super) may_have_heartbeat: bool,
}

/// The inputs of a decision that come from the clocks and the store.
#[derive(Clone, Copy)]
pub(super) struct DecisionContext {
    pub(super) now: Instant,
    pub(super) wall_ms: i64,
    pub(super) floor: u64,
    pub(super) queue_write_interval: Duration,
}

/// The result of applying a call to a record.
pub(super) enum UpdateDecision<T> {
    /// The decision must be repeated after these queries are resolved.
    Query(Vec<HeartbeatQuery>),
    /// The call has a result, and leaves the record unchanged.
    NoWrite(T),
    /// The result is valid only once this record has been written.
    Write {
        result: T,
        record: LockRecord,
        is_grant: bool,
    },
}

impl RecordCache {
    pub(super) fn new(clock: Clock, has_watches: bool) -> Self {
        Self {
            clock,
            sink: Arc::default(),
            random: rand::random,
            state: Mutex::default(),
            schedule_changed: Notify::new(),
            has_watches,
        }
    }

    /// Returns the last seen record of a key, or `None` if it is not cached or a write is in
    /// flight.
    pub(super) fn latest(&self, key: &Key) -> Option<RecordSnapshot> {
        self.state().locks.get(key)?.latest.clone()
    }

    /// Applies a call to a copy of the `snapshot`, or to an empty record if there is none, and
    /// returns what the caller must do next.
    pub(super) fn decide<T>(
        &self,
        key: &Key,
        snapshot: Option<&RecordSnapshot>,
        context: DecisionContext,
        apply: &mut impl FnMut(&mut RecordUpdate<'_>) -> Result<T, CapacityError>,
    ) -> Result<UpdateDecision<T>, CapacityError> {
        let mut state = self.state();
        state.make_room(key);
        let CacheState {
            locks, heartbeats, ..
        } = &mut *state;
        let lock = locks.entry(key.clone()).or_default();

        let record = snapshot.map(|snapshot| snapshot.record.clone());
        let update_context = context.to_update_context(&lock.observations, heartbeats);
        let mut update =
            RecordUpdate::new(record.unwrap_or_default(), update_context, (self.random)());
        let result = apply(&mut update)?;

        let queries = update.take_queries();
        if !queries.is_empty() {
            return Ok(UpdateDecision::Query(queries));
        }
        if !update.is_changed {
            return Ok(UpdateDecision::NoWrite(result));
        }

        let RecordUpdate {
            mut record,
            is_grant,
            written_claims,
            ..
        } = update;
        if record.claims.len() > MAX_CLAIMS {
            return Err(CapacityError::TooManyClaims);
        }

        key.as_str().clone_into(&mut record.key);
        record.written_ms = context.wall_ms;
        let written = written_claims.into_iter().map(|id| (id, record.revision));
        lock.observations.record_writes(written, context.now);

        Ok(UpdateDecision::Write {
            result,
            record,
            is_grant,
        })
    }

    /// Drops the cached record, because it is about to be written or was replaced by an unreadable
    /// value.
    pub(super) fn invalidate(&self, key: &Key) {
        if let Some(lock) = self.state().locks.get_mut(key) {
            lock.latest = None;
        }
    }

    /// Caches a record that was read or written by a request sent at `sent_at`. The record is known
    /// to be unchanged since `unchanged_since`.
    pub(super) fn store_snapshot(
        &self,
        key: &Key,
        snapshot: Option<RecordSnapshot>,
        unchanged_since: Instant,
        sent_at: Instant,
    ) {
        let now = self.clock.now();
        let mut state = self.state();
        let lock = state.locks.entry(key.clone()).or_default();

        // The response supersedes everything that was seen before the request was sent, even if its
        // revision is lower. That happens after a restore, or when a process whose clock is behind
        // recreates a deleted record.
        if lock.received_at < sent_at {
            lock.latest = None;
        }
        lock.observe(snapshot, unchanged_since, now);
    }

    /// Drops all cached records and their versions.
    pub(super) fn invalidate_all(&self) {
        for lock in self.state().locks.values_mut() {
            lock.latest = None;
        }
    }

    /// Registers an attempt before it requests a queue entry, because the key may be handed over to
    /// it before the response arrives.
    pub(super) fn record_request(&self, request: &AcquireRequest) {
        let mut state = self.state();
        state.make_room(&request.key);
        let lock = state.locks.entry(request.key.clone()).or_default();
        if request.queue_entry.is_some() && lock.own_claim_mut(request.hold).is_none() {
            lock.own_claims.push(OwnClaim::queued(
                request,
                UNCONFIRMED_REVISION,
                self.clock.now(),
            ));
        }
    }

    /// Records that an attempt was granted the key. Returns the hold's session number, which stays
    /// the same if the attempt already was a hold.
    pub(super) fn record_grant(&self, request: &AcquireRequest, revision: u64) -> u64 {
        let mut state = self.state();
        let next_session = state.last_session + 1;
        let lock = state.locks.entry(request.key.clone()).or_default();

        let session = match lock.take_own_claim(request.hold) {
            Some(OwnClaim {
                role: ClaimRole::Held { session, .. },
                ..
            }) => session,
            _ => next_session,
        };

        let mode = request.mode;
        lock.own_claims.push(OwnClaim {
            id: request.hold,
            role: ClaimRole::Held { mode, session },
            revision,
            overdue_at: self.clock.now().saturating_add(request.ttl.as_duration()),
            may_have_heartbeat: false,
            lock_delay: request.lock_delay,
            ttl: request.ttl.as_duration(),
        });

        state.last_session = state.last_session.max(session);
        self.schedule_watch(&mut state, &request.key);
        session
    }

    /// Records that the key was busy. The attempt stays tracked only if it requested a queue entry.
    pub(super) fn record_busy(&self, request: &AcquireRequest, revision: u64) {
        let mut state = self.state();
        let lock = state.locks.entry(request.key.clone()).or_default();
        lock.take_own_claim(request.hold);
        if request.queue_entry.is_some() {
            lock.own_claims
                .push(OwnClaim::queued(request, revision, self.clock.now()));
        }
        self.schedule_watch(&mut state, &request.key);
    }

    /// Stops tracking an attempt whose claim has been removed or will expire by itself.
    pub(super) fn forget_claim(&self, key: &Key, hold: HoldId) {
        let mut state = self.state();
        if let Some(lock) = state.locks.get_mut(key) {
            lock.take_own_claim(hold);
            lock.is_reused = true;
        }
        self.schedule_watch(&mut state, key);
    }

    /// Records that a hold is lost or about to be released. It stays tracked until its claim is
    /// removed, because a heartbeat may extend it.
    pub(super) fn record_release(&self, key: &Key, hold: HoldId) {
        self.update_own_claim(key, hold, |own| own.role = ClaimRole::Released);
    }

    /// Records that a heartbeat may extend a hold from now on. The hold becomes overdue if it is
    /// not renewed again within its ttl plus its lock delay.
    pub(super) fn record_renewal_start(&self, key: &Key, hold: HoldId, ttl: Duration) {
        let now = self.clock.now();
        self.update_own_claim(key, hold, |own| {
            own.ttl = own.ttl.max(ttl);
            own.overdue_at = now.saturating_add(own.ttl + own.lock_delay);
            own.may_have_heartbeat = true;
        });
    }

    /// Records the revision in which a renewal wrote the hold.
    pub(super) fn record_renewal_write(&self, key: &Key, hold: HoldId, revision: u64) {
        self.update_own_claim(key, hold, |own| own.revision = own.revision.max(revision));
    }

    fn update_own_claim(&self, key: &Key, hold: HoldId, change: impl FnOnce(&mut OwnClaim)) {
        let mut state = self.state();
        if let Some(own) = state
            .locks
            .get_mut(key)
            .and_then(|lock| lock.own_claim_mut(hold))
        {
            change(own);
        }
    }

    /// Returns the claims that no longer get calls. They are sorted, so that simulations are
    /// deterministic.
    pub(super) fn overdue_claims(&self) -> Vec<OverdueClaim> {
        let now = self.clock.now();
        let state = self.state();
        let claims = state.locks.iter().flat_map(|(key, lock)| {
            let overdue = lock.own_claims.iter().filter(|own| own.overdue_at <= now);
            overdue.map(|own| OverdueClaim {
                key: key.clone(),
                hold: own.id,
                may_have_heartbeat: own.may_have_heartbeat,
            })
        });

        let mut claims: Vec<_> = claims.collect();
        claims.sort_unstable();
        claims
    }

    /// Returns whether this process has a claim, or a watch that is scheduled to start or stop.
    pub(super) fn has_work(&self) -> bool {
        let state = self.state();
        state.watches.next_due().is_some()
            || state.locks.values().any(|lock| !lock.own_claims.is_empty())
    }

    /// Returns the ttl of the heartbeat that extends a hold, if a beat is all that this renewal
    /// needs. Returns `None` if the renewal must write the lock record.
    pub(super) fn heartbeat_ttl(&self, request: &RenewRequest) -> Option<Duration> {
        let state = self.state();
        let lock = state.locks.get(&request.key)?;
        let claim = lock.latest.as_ref()?.record.claim(request.hold)?;

        let is_unchanged = !request.needs_new_token
            && !request.is_confirming
            && claim.ttl >= request.ttl.as_duration()
            && claim.owner == request.owner;
        let is_attached = state
            .heartbeats
            .refresh_reference(claim.heartbeat?, claim.ttl)
            .is_some();

        (claim.is_held() && is_unchanged && is_attached).then_some(claim.ttl)
    }

    /// Returns whether the record is cached and was received from the server at or after `since`.
    pub(super) fn was_received_since(&self, key: &Key, since: Instant) -> bool {
        let state = self.state();
        state
            .locks
            .get(key)
            .is_some_and(|lock| lock.latest.is_some() && lock.received_at >= since)
    }

    /// Returns the oldest waiter in the cached record that a hold in this mode blocks.
    pub(super) fn blocked_waiter(
        &self,
        key: &Key,
        mode: LockMode,
        context: DecisionContext,
    ) -> Option<RemoteWaiter> {
        let state = self.state();
        let lock = state.locks.get(key)?;
        let record = &lock.latest.as_ref()?.record;
        if record.claims.iter().all(Claim::is_held) {
            return None;
        }

        let update_context = context.to_update_context(&lock.observations, &state.heartbeats);
        // The update is only inspected and never written, so it needs no random number.
        let update = RecordUpdate::new(record.clone(), update_context, 0);
        update
            .oldest_blocked_waiter(mode)
            .map(|(_, remote_waiter)| remote_waiter)
    }

    /// Runs `f` on the heartbeat table while the cache is locked.
    pub(super) fn with_heartbeats<T>(&self, f: impl FnOnce(&mut HeartbeatTable) -> T) -> T {
        f(&mut self.state().heartbeats)
    }

    /// Records another process's heartbeat. If the heartbeat has stopped, notifies the local
    /// waiters for the keys that it was extending, so that they retry.
    pub(super) fn record_heartbeat(
        &self,
        id: HeartbeatId,
        stored: &StoredRecord,
    ) -> Result<(), RecordParseError> {
        let beat = HeartbeatRecord::parse(&stored.value)?;
        let now = self.clock.now();
        let unchanged_since = now.saturating_sub(stored.age);

        let mut state = self.state();
        state
            .heartbeats
            .observe(id, beat, stored.version.clone(), unchanged_since, now);
        let HeartbeatState::Stopped { .. } = state.heartbeats.state(id) else {
            return Ok(());
        };

        let waits_for_heartbeat = |lock: &CachedLock| {
            let claims = lock
                .latest
                .iter()
                .flat_map(|snapshot| &snapshot.record.claims);
            let mut heartbeats = claims.filter_map(|claim| claim.heartbeat);
            lock.own_claims.iter().any(OwnClaim::is_queued)
                && heartbeats.any(|heartbeat| heartbeat.id == id)
        };
        let locks = state.locks.iter();
        let waiting_keys = locks.filter(|(_, lock)| waits_for_heartbeat(lock));
        let mut waiting_keys: Vec<Key> = waiting_keys.map(|(key, _)| key.clone()).collect();
        waiting_keys.sort_unstable();
        drop(state);

        for key in waiting_keys {
            self.sink.send(BackendEvent::MayBeFree { key });
        }
        Ok(())
    }

    /// Watches a holder's heartbeat for a limited time.
    pub(super) fn watch_heartbeat(&self, id: HeartbeatId) {
        let now = self.clock.now();
        let mut state = self.state();
        // The watch must outlast the interval between two polls of a waiter.
        let until = now.saturating_add(WATCH_LINGER * 3);
        if state
            .watches
            .schedule(&RecordName::Heartbeat(id), now, until)
        {
            self.schedule_changed.notify_one();
        }
    }

    /// Reschedules the watch on a key's record after this process's claims have changed.
    fn schedule_watch(&self, state: &mut CacheState, key: &Key) {
        if !self.has_watches {
            return;
        }

        let now = self.clock.now();
        let CacheState { locks, watches, .. } = state;
        let Some(lock) = locks.get(key) else {
            return;
        };

        let name = RecordName::Lock(key.clone());
        let is_urgent = lock.is_reused || lock.own_claims.iter().any(OwnClaim::is_queued);
        let from = if is_urgent {
            now
        } else {
            now.saturating_add(FIRST_WATCH_DELAY)
        };
        // Watch for as long as there are claims. After that a running watch lingers, and one that
        // has not started yet is cancelled.
        let until = match (lock.own_claims.is_empty(), watches.is_watched(&name)) {
            (false, _) => NEVER,
            (true, true) => now.saturating_add(WATCH_LINGER),
            (true, false) => now,
        };

        if watches.schedule(&name, from, until) {
            self.schedule_changed.notify_one();
        }
    }

    fn is_watch_scheduled(&self, name: &RecordName) -> bool {
        self.state().watches.is_scheduled(name)
    }

    fn state(&self) -> MutexGuard<'_, CacheState> {
        self.state.lock()
    }
}

impl StoreWatcher for RecordCache {
    async fn next_command(&self) -> WatchCommand {
        loop {
            // `Notify` stores a permit, so a notification since the last wait is not missed.
            let schedule_changed = self.schedule_changed.notified();
            let next_due = {
                let mut state = self.state();
                match state.watches.pop_due(self.clock.now()) {
                    Some((name, WatchAction::Start)) => {
                        let version = state.version(&name);
                        return WatchCommand::Start(name, version);
                    }
                    Some((name, WatchAction::Stop)) => return WatchCommand::Stop(name),
                    None => state.watches.next_due(),
                }
            };

            match next_due {
                Some(at) => tokio::select! {
                    () = self.clock.sleep_until(at) => {}
                    () = schedule_changed => {}
                },
                None => schedule_changed.await,
            }
        }
    }

    fn on_change(&self, name: &RecordName, stored: Option<StoredRecord>, wall_ms: i64) {
        let key = match (name, &stored) {
            (RecordName::Lock(key), _) => key,
            (RecordName::Heartbeat(id), Some(stored)) if self.is_watch_scheduled(name) => {
                if let Err(error) = self.record_heartbeat(*id, stored) {
                    tracing::debug!(%error, "failed to parse a heartbeat");
                }
                return;
            }
            _ => return,
        };

        let snapshot = stored
            .map(|stored| RecordSnapshot::parse(key, &stored))
            .transpose();
        let Ok(snapshot) = snapshot else {
            // Make the waiters retry. Their next call reads the record and reports the error.
            self.invalidate(key);
            self.sink.send(BackendEvent::MayBeFree { key: key.clone() });
            return;
        };

        let now = self.clock.now();
        // Nothing is written here, so the floor and the write interval do not matter.
        let context = DecisionContext {
            now,
            wall_ms,
            floor: 0,
            queue_write_interval: Duration::ZERO,
        };
        let events = self.state().apply_change(key, snapshot, context);
        for event in events {
            self.sink.send(event);
        }
    }

    fn on_watches_lost(&self) {
        self.invalidate_all();
        self.state().watches.restart_all();
        self.schedule_changed.notify_one();
        self.request_resync();
    }

    fn request_resync(&self) {
        self.sink.send(BackendEvent::Resync);
    }

    fn own_heartbeats(&self, now: Instant) -> Vec<(HeartbeatId, Duration)> {
        self.state().heartbeats.active_heartbeats(now)
    }
}

impl RecordSnapshot {
    /// Parses a stored lock record, and verifies that it belongs to `key`.
    pub(super) fn parse(key: &Key, stored: &StoredRecord) -> Result<Self, RecordParseError> {
        let record = LockRecord::parse(&stored.value)?;
        if record.key != key.as_str() {
            return Err(RecordParseError::WrongKey(record.key));
        }
        Ok(Self {
            record,
            version: stored.version.clone(),
        })
    }
}

impl DecisionContext {
    const fn to_update_context<'a>(
        self,
        observations: &'a Observations<HoldId, u64>,
        heartbeats: &'a HeartbeatTable,
    ) -> UpdateContext<'a> {
        UpdateContext {
            now: self.now,
            wall_ms: self.wall_ms,
            observations,
            heartbeats,
            floor: self.floor,
            queue_write_interval: self.queue_write_interval,
        }
    }
}
