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
    store::{RecordName, StoredRecord, WatchCommand, Watcher},
    watches::{NEVER, Watches},
};
use crate::sink::EventSink;

mod state;

/// How long the first hold of a key must last before its record is watched, so that keys that are
/// used only once cost no watch. A reused key is watched immediately, because its hold may be
/// retained while idle, and remote waiters ask for it through the watch.
const HELD: Duration = Duration::from_millis(20);
/// How long a record stays watched after its last use.
const UNUSED: Duration = Duration::from_secs(5);

/// What this process knows about the records of one scope.
pub(super) struct Cache {
    pub(super) clock: Clock,
    pub(super) sink: Arc<EventSink>,
    /// The source of random numbers. Simulations replace it with a seeded one.
    pub(super) random: fn() -> u64,
    state: Mutex<Cached>,
    /// Notified when a watch must start or stop earlier than was scheduled.
    watches: Notify,
    /// False for a local store, which reports all changes without watches.
    has_watches: bool,
}

#[derive(Default)]
struct Cached {
    locks: HashMap<Key, Lock>,
    heartbeats: HeartbeatTable,
    watches: Watches,
    /// How many entries had a claim of this process when `make_room` last counted them.
    in_use: usize,
    /// The last session number that was assigned. Each hold has a session of its own, so that its
    /// loss can be reported separately.
    sessions: u64,
}

/// A parsed lock record and its version.
#[derive(Clone, Debug)]
pub(super) struct Snapshot {
    pub(super) record: LockRecord,
    pub(super) version: RecordVersion,
}

/// The cache entry of one key.
#[derive(Default)]
struct Lock {
    latest: Option<Snapshot>,
    /// Since when each claim has been seen unchanged.
    seen: Observations<HoldId, u64>,
    own: Vec<OwnClaim>,
    /// The remote waiter that was last reported to the slot.
    notified: Option<HoldId>,
    /// When the record was last received from the server.
    shown: Instant,
    /// Whether this process has used the key before.
    is_used_again: bool,
}

/// A hold or a queue entry of this process.
struct OwnClaim {
    id: HoldId,
    part: Role,
    /// The [`LockRecord::revision`] at which the claim was last confirmed, or 0 while its first
    /// call is in flight.
    revision: u64,
    /// When the claim is cleaned up, unless the slot makes another call for it.
    until: Instant,
    /// The longest ttl that was requested.
    ttl: Duration,
    lock_delay: Duration,
    /// Whether a heartbeat may be extending the claim. If so, it may never expire, and must be
    /// removed from the record explicitly.
    may_have_heartbeat: bool,
}

enum Role {
    Place(Box<AcquireRequest>),
    Hold {
        mode: LockMode,
        session: u64,
    },
    /// Lost or being released. Changes to the claim cause no more events.
    Released,
}

/// The inputs of a decision that come from the clocks and the store.
#[derive(Clone, Copy)]
pub(super) struct Moment {
    pub(super) now: Instant,
    pub(super) wall: i64,
    pub(super) floor: u64,
    pub(super) pace: Duration,
}

/// The result of applying a call to a record.
pub(super) enum Decided<T> {
    /// The decision must be repeated after these queries are resolved.
    Needs(Vec<HeartbeatQuery>),
    /// The call has a result, and leaves the record unchanged.
    Answer(T),
    /// The result is valid only once this record has been written.
    Write {
        answer: T,
        record: LockRecord,
        is_grant: bool,
    },
}

impl Cache {
    pub(super) fn new(clock: Clock, has_watches: bool) -> Self {
        Self {
            clock,
            sink: Arc::default(),
            random: rand::random,
            state: Mutex::default(),
            watches: Notify::new(),
            has_watches,
        }
    }

    /// Returns the last seen record of a key, or `None` if it is not cached or a write is in
    /// flight.
    pub(super) fn latest(&self, key: &Key) -> Option<Snapshot> {
        self.state().locks.get(key)?.latest.clone()
    }

    /// Applies a call to a copy of the `snapshot`, or to an empty record if there is none, and
    /// returns what the caller must do next.
    pub(super) fn decide<T>(
        &self,
        key: &Key,
        known: Option<&Snapshot>,
        moment: Moment,
        act: &mut impl FnMut(&mut RecordUpdate<'_>) -> Result<T, CapacityError>,
    ) -> Result<Decided<T>, CapacityError> {
        let mut state = self.state();
        state.make_room(key);
        let Cached {
            locks, heartbeats, ..
        } = &mut *state;
        let lock = locks.entry(key.clone()).or_default();

        let record = known.map(|known| known.record.clone());
        let view = moment.view(&lock.seen, heartbeats);
        let mut draft = RecordUpdate::new(record.unwrap_or_default(), view, (self.random)());
        let answer = act(&mut draft)?;

        let needs = draft.take_queries();
        if !needs.is_empty() {
            return Ok(Decided::Needs(needs));
        }
        if !draft.is_changed {
            return Ok(Decided::Answer(answer));
        }

        let RecordUpdate {
            mut record,
            is_grant,
            written,
            ..
        } = draft;
        if record.claims.len() > MAX_CLAIMS {
            return Err(CapacityError::Claims);
        }

        key.as_str().clone_into(&mut record.key);
        record.written_ms = moment.wall;
        let written = written.into_iter().map(|id| (id, record.revision));
        lock.seen.record_writes(written, moment.now);

        Ok(Decided::Write {
            answer,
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
    pub(super) fn saw(&self, key: &Key, known: Option<Snapshot>, at: Instant, asked: Instant) {
        let now = self.clock.now();
        let mut state = self.state();
        let lock = state.locks.entry(key.clone()).or_default();

        // The response supersedes everything that was seen before the request was sent, even if its
        // revision is lower. That happens after a restore, or when a process whose clock is behind
        // recreates a deleted record.
        if lock.shown < asked {
            lock.latest = None;
        }
        lock.saw(known, at, now);
    }

    /// Drops all cached records and their versions.
    pub(super) fn invalidate_all(&self) {
        for lock in self.state().locks.values_mut() {
            lock.latest = None;
        }
    }

    /// Registers an attempt before it requests a queue entry, because the key may be handed over to
    /// it before the response arrives.
    pub(super) fn asks(&self, request: &AcquireRequest) {
        let mut state = self.state();
        state.make_room(&request.key);
        let lock = state.locks.entry(request.key.clone()).or_default();
        if request.queue_entry.is_some() && lock.own(request.hold).is_none() {
            lock.own.push(OwnClaim::place(request, 0, self.clock.now()));
        }
    }

    /// Records that an attempt was granted the key. Returns the hold's session number, which stays
    /// the same if the attempt already was a hold.
    pub(super) fn holds(&self, request: &AcquireRequest, revision: u64) -> u64 {
        let mut state = self.state();
        let next = state.sessions + 1;
        let lock = state.locks.entry(request.key.clone()).or_default();

        let session = match lock.take(request.hold) {
            Some(OwnClaim {
                part: Role::Hold { session, .. },
                ..
            }) => session,
            _ => next,
        };

        let mode = request.mode;
        lock.own.push(OwnClaim {
            id: request.hold,
            part: Role::Hold { mode, session },
            revision,
            until: self.clock.now().saturating_add(request.ttl.as_duration()),
            may_have_heartbeat: false,
            lock_delay: request.lock_delay,
            ttl: request.ttl.as_duration(),
        });

        state.sessions = state.sessions.max(session);
        self.plan(&mut state, &request.key);
        session
    }

    /// Records that the key was busy. The attempt stays tracked only if it requested a queue entry.
    pub(super) fn waits(&self, request: &AcquireRequest, revision: u64) {
        let mut state = self.state();
        let lock = state.locks.entry(request.key.clone()).or_default();
        lock.take(request.hold);
        if request.queue_entry.is_some() {
            lock.own
                .push(OwnClaim::place(request, revision, self.clock.now()));
        }
        self.plan(&mut state, &request.key);
    }

    /// Stops tracking an attempt whose claim has been removed or will expire by itself.
    pub(super) fn leaves(&self, key: &Key, hold: HoldId) {
        let mut state = self.state();
        if let Some(lock) = state.locks.get_mut(key) {
            lock.take(hold);
            lock.is_used_again = true;
        }
        self.plan(&mut state, key);
    }

    /// Records that a hold is lost or about to be released. It stays tracked until its claim is
    /// removed, because a heartbeat may extend it.
    pub(super) fn releases(&self, key: &Key, hold: HoldId) {
        self.change_own(key, hold, |own| own.part = Role::Released);
    }

    /// Records that a heartbeat may extend a hold from now on. The hold becomes overdue if it is
    /// not renewed again within its ttl plus its lock delay.
    pub(super) fn renews(&self, key: &Key, hold: HoldId, ttl: Duration) {
        let now = self.clock.now();
        self.change_own(key, hold, |own| {
            own.ttl = own.ttl.max(ttl);
            own.until = now.saturating_add(own.ttl + own.lock_delay);
            own.may_have_heartbeat = true;
        });
    }

    /// Records the revision in which a renewal wrote the hold.
    pub(super) fn renewed(&self, key: &Key, hold: HoldId, revision: u64) {
        self.change_own(key, hold, |own| own.revision = own.revision.max(revision));
    }

    fn change_own(&self, key: &Key, hold: HoldId, change: impl FnOnce(&mut OwnClaim)) {
        let mut state = self.state();
        if let Some(own) = state.locks.get_mut(key).and_then(|lock| lock.own(hold)) {
            change(own);
        }
    }

    /// Returns the claims that no longer get calls, each with whether a heartbeat may be extending
    /// it. They are sorted, so that simulations are deterministic.
    pub(super) fn overdue(&self) -> Vec<(Key, HoldId, bool)> {
        let now = self.clock.now();
        let state = self.state();
        let all = state.locks.iter().flat_map(|(key, lock)| {
            let overdue = lock.own.iter().filter(|own| own.until <= now);
            overdue.map(|own| (key.clone(), own.id, own.may_have_heartbeat))
        });

        let mut all: Vec<_> = all.collect();
        all.sort_unstable();
        all
    }

    /// Returns whether this process has a claim, or a watch that is scheduled to start or stop.
    pub(super) fn has_work(&self) -> bool {
        let state = self.state();
        state.watches.next().is_some() || state.locks.values().any(|lock| !lock.own.is_empty())
    }

    /// Returns the ttl of the heartbeat that extends a hold, if a beat is all that this renewal
    /// needs. Returns `None` if the renewal must write the lock record.
    pub(super) fn heartbeat_of(&self, request: &RenewRequest) -> Option<Duration> {
        let state = self.state();
        let lock = state.locks.get(&request.key)?;
        let claim = lock.latest.as_ref()?.record.claim(request.hold)?;

        let is_same = !request.needs_new_token
            && !request.is_confirming
            && claim.ttl >= request.ttl.as_duration()
            && claim.owner == request.owner;
        let is_attached = state
            .heartbeats
            .again(claim.heartbeat?, claim.ttl)
            .is_some();

        (claim.is_held() && is_same && is_attached).then_some(claim.ttl)
    }

    /// Returns whether the record is cached and was received from the server at or after `since`.
    pub(super) fn was_shown(&self, key: &Key, since: Instant) -> bool {
        let state = self.state();
        state
            .locks
            .get(key)
            .is_some_and(|lock| lock.latest.is_some() && lock.shown >= since)
    }

    /// Returns the oldest waiter in the cached record that a hold in this mode blocks.
    pub(super) fn wanted(&self, key: &Key, mode: LockMode, moment: Moment) -> Option<RemoteWaiter> {
        let state = self.state();
        let lock = state.locks.get(key)?;
        let record = &lock.latest.as_ref()?.record;
        if record.claims.iter().all(Claim::is_held) {
            return None;
        }

        let view = moment.view(&lock.seen, &state.heartbeats);
        let draft = RecordUpdate::new(record.clone(), view, 0);
        draft.wanted(mode).map(|(_, wanted)| wanted)
    }

    /// Runs `f` on the heartbeat table while the cache is locked.
    pub(super) fn heartbeats<T>(&self, act: impl FnOnce(&mut HeartbeatTable) -> T) -> T {
        act(&mut self.state().heartbeats)
    }

    /// Records another process's heartbeat. If the heartbeat has stopped, notifies the local
    /// waiters for its keys so that they retry.
    pub(super) fn saw_heartbeat(
        &self,
        id: HeartbeatId,
        stored: &StoredRecord,
    ) -> Result<(), RecordParseError> {
        let beat = HeartbeatRecord::parse(&stored.value)?;
        let now = self.clock.now();
        let at = now.saturating_sub(stored.age);

        let mut state = self.state();
        state
            .heartbeats
            .saw(id, beat, stored.version.clone(), at, now);
        let HeartbeatState::Stopped { .. } = state.heartbeats.state(id) else {
            return Ok(());
        };

        let waits_for_it = |lock: &Lock| {
            let claims = lock.latest.iter().flat_map(|known| &known.record.claims);
            let mut heartbeats = claims.filter_map(|claim| claim.heartbeat);
            lock.own.iter().any(OwnClaim::is_place) && heartbeats.any(|anchor| anchor.id == id)
        };
        let locks = state.locks.iter();
        let waiting = locks.filter(|(_, lock)| waits_for_it(lock));
        let mut waiting: Vec<Key> = waiting.map(|(key, _)| key.clone()).collect();
        waiting.sort_unstable();
        drop(state);

        for key in waiting {
            self.sink.send(BackendEvent::MayBeFree { key });
        }
        Ok(())
    }

    /// Watches a holder's heartbeat for a limited time.
    pub(super) fn watch_heartbeat(&self, id: HeartbeatId) {
        let now = self.clock.now();
        let mut state = self.state();
        // The watch must outlast the interval between two polls of a waiter.
        let until = now.saturating_add(UNUSED * 3);
        if state.watches.want(&RecordName::Heartbeat(id), now, until) {
            self.watches.notify_one();
        }
    }

    /// Reschedules the watch on a key's record after this process's claims have changed.
    fn plan(&self, state: &mut Cached, key: &Key) {
        if !self.has_watches {
            return;
        }

        let now = self.clock.now();
        let Cached { locks, watches, .. } = state;
        let Some(lock) = locks.get(key) else {
            return;
        };

        let name = RecordName::Lock(key.clone());
        let is_urgent = lock.is_used_again || lock.own.iter().any(OwnClaim::is_place);
        let from = if is_urgent {
            now
        } else {
            now.saturating_add(HELD)
        };
        // Watch for as long as there are claims. After that a running watch lingers, and one that
        // has not started yet is cancelled.
        let until = match (lock.own.is_empty(), watches.is_watched(&name)) {
            (false, _) => NEVER,
            (true, true) => now.saturating_add(UNUSED),
            (true, false) => now,
        };

        if watches.want(&name, from, until) {
            self.watches.notify_one();
        }
    }

    fn is_wanted(&self, name: &RecordName) -> bool {
        self.state().watches.is_wanted(name)
    }

    fn state(&self) -> MutexGuard<'_, Cached> {
        self.state.lock()
    }
}

impl Watcher for Cache {
    async fn next_watch(&self) -> WatchCommand {
        loop {
            // `Notify` stores a permit, so a notification since the last wait is not missed.
            let changed = self.watches.notified();
            let next = {
                let mut state = self.state();
                match state.watches.take(self.clock.now()) {
                    Some((name, true)) => {
                        let version = state.version(&name);
                        return WatchCommand::Begin(name, version);
                    }
                    Some((name, false)) => return WatchCommand::End(name),
                    None => state.watches.next(),
                }
            };

            match next {
                Some(at) => tokio::select! {
                    () = self.clock.sleep_until(at) => {}
                    () = changed => {}
                },
                None => changed.await,
            }
        }
    }

    fn changed(&self, name: &RecordName, stored: Option<StoredRecord>, wall: i64) {
        let key = match (name, &stored) {
            (RecordName::Lock(key), _) => key,
            (RecordName::Heartbeat(id), Some(stored)) if self.is_wanted(name) => {
                if let Err(error) = self.saw_heartbeat(*id, stored) {
                    tracing::debug!(%error, "failed to parse a heartbeat");
                }
                return;
            }
            _ => return,
        };

        let known = stored
            .map(|stored| Snapshot::parse(key, &stored))
            .transpose();
        let Ok(known) = known else {
            // Make the waiters retry. Their next call reads the record and reports the error.
            self.invalidate(key);
            self.sink.send(BackendEvent::MayBeFree { key: key.clone() });
            return;
        };

        let now = self.clock.now();
        let moment = Moment {
            now,
            wall,
            floor: 0,
            pace: Duration::ZERO,
        };
        let events = self.state().changed(key, known, moment);
        for event in events {
            self.sink.send(event);
        }
    }

    fn forget(&self) {
        self.invalidate_all();
        self.state().watches.begin_anew();
        self.watches.notify_one();
        self.resync();
    }

    fn resync(&self) {
        self.sink.send(BackendEvent::Resync);
    }

    fn own_heartbeats(&self, now: Instant) -> Vec<(HeartbeatId, Duration)> {
        self.state().heartbeats.beating(now)
    }
}

impl Snapshot {
    /// Parses a stored lock record, and verifies that it belongs to `key`.
    pub(super) fn parse(key: &Key, stored: &StoredRecord) -> Result<Self, RecordParseError> {
        let record = LockRecord::parse(&stored.value)?;
        if record.key != key.as_str() {
            return Err(RecordParseError::OtherKey(record.key));
        }
        Ok(Self {
            record,
            version: stored.version.clone(),
        })
    }
}

impl Moment {
    const fn view<'a>(
        self,
        seen: &'a Observations<HoldId, u64>,
        heartbeats: &'a HeartbeatTable,
    ) -> UpdateContext<'a> {
        UpdateContext {
            now: self.now,
            wall: self.wall,
            seen,
            heartbeats,
            floor: self.floor,
            pace: self.pace,
        }
    }
}
