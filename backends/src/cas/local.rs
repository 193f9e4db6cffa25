//! What this process knows about the records of one scope. It consists of separate tables:
//!
//! * The [cache] of lock records saves reads. Any entry may be dropped at any time, and a stale one
//!   cannot cause a wrong grant, because every write compares the version that it is based on.
//! * The [observations] measure how long claims have been unchanged. The claims of dead processes
//!   expire only through them.
//! * The own [claims] turn changes of a record into events for its slot.
//! * The [`HeartbeatTable`] has this process's heartbeats, and those that it has read.
//! * The [`WatchSchedule`] plans which records the store watches.

use std::{sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use pawl_kit::clock::Clock;
use pawl_lock::{
    HoldId, Instant, Key,
    backend::{AcquireRequest, BackendEvent, KeyInspection, RemoteWaiter, RenewRequest},
    breaks::BreakNote,
    lease::LockMode,
    record::{
        CapacityError, Claim, HeartbeatQuery, LockRecord, RecordCodec as _, RecordObservations,
        RecordParseError, RecordUpdate, RecordVersion, UpdateContext, WallClockBounds,
        heartbeat::{HeartbeatId, HeartbeatRecord, HeartbeatTable},
    },
};
use tokio::sync::Notify;

use super::{
    store::{RecordName, StoreWatcher, StoredRecord, WatchCommand},
    watches::{NEVER, WatchAction, WatchSchedule},
};
use crate::sink::EventSink;
use cache::RecordCache;
pub(super) use cache::RecordSnapshot;
pub(super) use claims::OverdueClaim;
use claims::OwnClaims;
use observations::ObservationTable;

mod cache;
mod claims;
mod eviction;
mod next_holder;
mod observations;

/// How long the first hold of a key must last before its record is watched, so that keys that are
/// used only once cost no watch. A reused key is watched immediately, because its hold may be
/// retained while idle, and only the watch reveals that a remote waiter needs the key.
const FIRST_WATCH_DELAY: Duration = Duration::from_millis(20);
/// How long a record stays watched after its last use.
const WATCH_LINGER: Duration = Duration::from_secs(5);

/// What this process knows about the records of one scope.
pub(super) struct LocalState {
    pub(super) clock: Clock,
    pub(super) sink: Arc<EventSink>,
    /// The source of random numbers. Simulations replace it with a seeded one.
    pub(super) random: fn() -> u64,
    state: Mutex<Tables>,
    /// Notified when a watch must start or stop earlier than was scheduled.
    schedule_changed: Notify,
    /// Notified when a watch has reported a lock record.
    record_changed: Notify,
    /// False for a local store, which reports all changes without watches.
    has_watches: bool,
}

#[derive(Default)]
struct Tables {
    cache: RecordCache,
    observations: ObservationTable,
    claims: OwnClaims,
    heartbeats: HeartbeatTable,
    watches: WatchSchedule,
}

/// The inputs of a decision that come from the clocks and the store.
#[derive(Clone, Copy, Default)]
pub(super) struct DecisionContext {
    pub(super) now: Instant,
    pub(super) wall_ms: i64,
    pub(super) wall_bounds: WallClockBounds,
    pub(super) floor: u64,
    /// Whether the write will succeed even if the floor has risen.
    pub(super) is_floor_cached: bool,
    pub(super) queue_write_interval: Duration,
    pub(super) has_costly_writes: bool,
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

impl LocalState {
    pub(super) fn new(clock: Clock, has_watches: bool) -> Self {
        Self {
            clock,
            sink: Arc::default(),
            random: rand::random,
            state: Mutex::default(),
            schedule_changed: Notify::new(),
            record_changed: Notify::new(),
            has_watches,
        }
    }

    /// Returns the last seen record of a key, or `None` if it is not cached or a write is in
    /// flight.
    pub(super) fn latest(&self, key: &Key) -> Option<RecordSnapshot> {
        self.state().cache.get(key).cloned()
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
        let Tables {
            observations,
            claims,
            heartbeats,
            ..
        } = &mut *state;

        let mut record = snapshot.map_or_else(LockRecord::default, |known| known.record.clone());
        record.is_provisional |= snapshot.is_none() && context.is_floor_cached;
        let update_context = context.to_update_context(observations.get(key), heartbeats);
        let mut update = RecordUpdate::new(record, update_context, (self.random)());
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
        key.as_str().clone_into(&mut record.key);
        record.written_ms = context.wall_ms;
        record.check_capacity()?;

        if !written_claims.is_empty() {
            observations.get_or_create(key, claims).record_writes(
                &written_claims,
                record.revision,
                context.now,
            );
        }

        Ok(UpdateDecision::Write {
            result,
            record,
            is_grant,
        })
    }

    /// Drops the cached record, because it is about to be written or was replaced by an unreadable
    /// value.
    pub(super) fn invalidate(&self, key: &Key) {
        self.state().cache.invalidate(key);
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

        // The response supersedes everything that was seen before the request was sent, even if its
        // revision is lower. That happens after a restore, or when a process whose clock is behind
        // recreates a deleted record.
        if !state.cache.was_received_since(key, sent_at) {
            state.cache.invalidate(key);
        }
        state.observe(key, snapshot, unchanged_since, now);
    }

    /// Drops all cached records and their versions.
    pub(super) fn invalidate_all(&self) {
        self.state().cache.invalidate_all();
    }

    /// Registers an attempt before it requests a queue entry, because the key may become free
    /// before the response arrives.
    pub(super) fn record_request(&self, request: &AcquireRequest) {
        self.state()
            .claims
            .record_request(request, self.clock.now());
    }

    /// Records that an attempt was granted the key. Returns the hold's session number.
    pub(super) fn record_grant(&self, request: &AcquireRequest, revision: u64) -> u64 {
        let mut state = self.state();
        let session = state
            .claims
            .record_grant(request, revision, self.clock.now());
        self.schedule_watch(&mut state, &request.key);
        session
    }

    /// Records that the key was busy. The attempt stays tracked only if it requested a queue entry.
    pub(super) fn record_busy(&self, request: &AcquireRequest) {
        let mut state = self.state();
        state.claims.remove(&request.key, request.hold);
        state.claims.record_request(request, self.clock.now());
        self.schedule_watch(&mut state, &request.key);
    }

    /// Stops tracking an attempt whose claim has been removed or will expire by itself.
    pub(super) fn forget_claim(&self, key: &Key, hold: HoldId) {
        let mut state = self.state();
        state.claims.remove(key, hold);
        state.cache.mark_reused(key);
        self.schedule_watch(&mut state, key);
    }

    /// See [`OwnClaims::record_release`].
    pub(super) fn record_release(&self, key: &Key, hold: HoldId) {
        self.state().claims.record_release(key, hold);
    }

    /// See [`OwnClaims::record_renewal_start`].
    pub(super) fn record_renewal_start(&self, key: &Key, hold: HoldId, ttl: Duration) {
        self.state()
            .claims
            .record_renewal_start(key, hold, ttl, self.clock.now());
    }

    /// See [`OwnClaims::record_renewal_write`].
    pub(super) fn record_renewal_write(&self, key: &Key, hold: HoldId, revision: u64) {
        self.state()
            .claims
            .record_renewal_write(key, hold, revision);
    }

    /// See [`OwnClaims::overdue`].
    pub(super) fn overdue_claims(&self) -> Vec<OverdueClaim> {
        self.state().claims.overdue(self.clock.now())
    }

    /// Returns whether this process has a claim, or a watch that is scheduled to start or stop.
    pub(super) fn has_work(&self) -> bool {
        let state = self.state();
        state.watches.next_due().is_some() || state.claims.key_count() > 0
    }

    /// Returns the ttl of the heartbeat that extends a hold, if a beat is all that this renewal
    /// needs. Returns `None` if the renewal must write the lock record.
    pub(super) fn heartbeat_ttl(&self, request: &RenewRequest) -> Option<Duration> {
        let state = self.state();
        let claim = state.cache.get(&request.key)?.record.claim(request.hold)?;

        let is_unchanged = !request.needs_new_token
            && !request.bypasses_heartbeat
            && claim.vacancy() == request.vacancy
            && claim.ttl >= request.ttl.as_duration()
            && claim.owner == request.owner;
        let is_attached = state.heartbeats.is_current(claim.heartbeat?, claim.ttl);

        (claim.is_held() && is_unchanged && is_attached).then_some(claim.ttl)
    }

    /// Returns the break note that a hold has in the cached record.
    pub(super) fn break_note(&self, key: &Key, hold: HoldId) -> Option<BreakNote> {
        let state = self.state();
        state.cache.get(key)?.record.claim(hold)?.break_note()
    }

    /// Returns whether the record is cached and was received from the server at or after `since`.
    pub(super) fn was_received_since(&self, key: &Key, since: Instant) -> bool {
        let state = self.state();
        state.cache.get(key).is_some() && state.cache.was_received_since(key, since)
    }

    /// Returns the oldest waiter in the cached record that a hold in this mode blocks.
    pub(super) fn blocked_waiter(
        &self,
        key: &Key,
        mode: LockMode,
        context: DecisionContext,
    ) -> Option<RemoteWaiter> {
        let state = self.state();
        let record = &state.cache.get(key)?.record;
        if record.claims.iter().all(Claim::is_held) {
            return None;
        }

        state
            .view(key, record.clone(), context)
            .oldest_blocked_waiter(mode)
            .map(|(_, remote_waiter)| remote_waiter)
    }

    /// Inspects a record without remembering it. Also returns the heartbeats that are due for a
    /// read.
    pub(super) fn inspect(
        &self,
        key: &Key,
        record: LockRecord,
        context: DecisionContext,
    ) -> (KeyInspection, Vec<HeartbeatQuery>) {
        let state = self.state();
        let mut view = state.view(key, record, context);
        (view.inspect(), view.take_queries())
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
        if !state.heartbeats.is_stopped(id) {
            return Ok(());
        }

        let refers_to_heartbeat = |key: &&Key| {
            let mut claims = state
                .cache
                .get(key)
                .into_iter()
                .flat_map(|snapshot| &snapshot.record.claims);
            claims.any(|claim| claim.heartbeat == Some(id))
        };
        let mut waiting_keys: Vec<Key> = state
            .claims
            .queued_keys()
            .filter(refers_to_heartbeat)
            .cloned()
            .collect();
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
    fn schedule_watch(&self, state: &mut Tables, key: &Key) {
        if !self.has_watches {
            return;
        }

        let now = self.clock.now();
        let Tables {
            cache,
            claims,
            watches,
            ..
        } = state;

        let name = RecordName::Lock(key.clone());
        let is_urgent = cache.is_reused(key) || claims.is_queued(key);
        let from = if is_urgent {
            now
        } else {
            now.saturating_add(FIRST_WATCH_DELAY)
        };
        // Watch for as long as there are claims. After that a running watch lingers, and one that
        // has not started yet is cancelled.
        let until = match (claims.contains(key), watches.is_watched(&name)) {
            (true, _) => NEVER,
            (false, true) => now.saturating_add(WATCH_LINGER),
            (false, false) => now,
        };

        if watches.schedule(&name, from, until) {
            self.schedule_changed.notify_one();
        }
    }

    fn is_watch_scheduled(&self, name: &RecordName) -> bool {
        self.state().watches.is_scheduled(name)
    }

    fn state(&self) -> MutexGuard<'_, Tables> {
        self.state.lock()
    }
}

impl StoreWatcher for LocalState {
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
        // Nothing is written here, so only the clocks matter.
        let context = DecisionContext {
            now,
            wall_ms,
            wall_bounds: WallClockBounds::exact(wall_ms),
            ..DecisionContext::default()
        };
        let events = self.state().apply_change(key, snapshot, context);
        self.record_changed.notify_waiters();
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

impl Tables {
    /// Caches and observes a record that has been unchanged since `unchanged_since`. Returns false,
    /// and changes nothing, if a newer revision is already cached.
    fn observe(
        &mut self,
        key: &Key,
        snapshot: Option<RecordSnapshot>,
        unchanged_since: Instant,
        now: Instant,
    ) -> bool {
        if self.cache.has_newer(key, snapshot.as_ref()) {
            return false;
        }

        let record = snapshot.as_ref().map(|snapshot| &snapshot.record);
        self.observations
            .observe(key, record, unchanged_since, &self.claims);
        self.cache.insert(key, snapshot, now, &self.claims);
        true
    }

    /// Applies a change that a watch reported, and returns the resulting events.
    fn apply_change(
        &mut self,
        key: &Key,
        snapshot: Option<RecordSnapshot>,
        context: DecisionContext,
    ) -> Vec<BackendEvent> {
        // Some watches also report records that this process has never used.
        if !self.cache.knows(key) && !self.claims.contains(key) {
            return Vec::new();
        }

        let record = snapshot.as_ref().map(|snapshot| snapshot.record.clone());
        if !self.observe(key, snapshot, context.now, context.now) {
            return Vec::new();
        }

        let update_context =
            context.to_update_context(self.observations.get(key), &self.heartbeats);
        let view = RecordUpdate::read_only(record.unwrap_or_default(), update_context);
        self.claims.events(key, &view)
    }

    /// Returns a read-only view of a record.
    fn view(&self, key: &Key, record: LockRecord, context: DecisionContext) -> RecordUpdate<'_> {
        let update_context =
            context.to_update_context(self.observations.get(key), &self.heartbeats);
        RecordUpdate::read_only(record, update_context)
    }

    /// Returns the cached version of a lock record.
    fn version(&self, name: &RecordName) -> Option<RecordVersion> {
        let RecordName::Lock(key) = name else {
            return None;
        };
        Some(self.cache.get(key)?.version.clone())
    }
}

impl DecisionContext {
    const fn to_update_context<'a>(
        self,
        observations: &'a RecordObservations,
        heartbeats: &'a HeartbeatTable,
    ) -> UpdateContext<'a> {
        UpdateContext {
            now: self.now,
            wall_ms: self.wall_ms,
            wall_bounds: self.wall_bounds,
            observations,
            heartbeats,
            floor: self.floor,
            queue_write_interval: self.queue_write_interval,
            has_costly_writes: self.has_costly_writes,
        }
    }
}
