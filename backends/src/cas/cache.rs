//! The records that this process knows, its claims in them, and the events that follow from their changes.
//!
//! No grant depends on it, because each write compares the version that it was decided on. It saves reads, and it counts for how
//! long the claims of others have been unchanged.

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
        heartbeat::{HeartbeatId, HeartbeatRecord, HeartbeatState as Heartbeat, HeartbeatTable},
    },
};
use tokio::sync::Notify;

use super::{
    store::{RecordName, StoredRecord, WatchCommand, Watcher},
    watches::{NEVER, Watches},
};
use crate::sink::EventSink;

mod state;

/// How long the first hold of a key must last before its record is watched, so that keys that are used once cost no watch. Only
/// a key that is used again may be kept idle, and then asked for through the watch.
const HELD: Duration = Duration::from_millis(20);
/// How long a record is watched after its last use.
const UNUSED: Duration = Duration::from_secs(5);

/// The records of one scope that this process knows.
pub(super) struct Cache {
    pub(super) clock: Clock,
    pub(super) sink: Arc<EventSink>,
    /// Random numbers, which a simulation repeats.
    pub(super) random: fn() -> u64,
    state: Mutex<Cached>,
    /// Notified when a watch begins or ends earlier than was planned.
    watches: Notify,
    has_watches: bool,
}

#[derive(Default)]
struct Cached {
    locks: HashMap<Key, Lock>,
    heartbeats: HeartbeatTable,
    watches: Watches,
    /// How many records were in use when room was last made.
    in_use: usize,
    /// The number of the last session.
    sessions: u64,
}

/// A record and its version.
#[derive(Clone, Debug)]
pub(super) struct Snapshot {
    pub(super) record: LockRecord,
    pub(super) version: RecordVersion,
}

#[derive(Default)]
struct Lock {
    latest: Option<Snapshot>,
    seen: Observations<HoldId, u64>,
    own: Vec<OwnClaim>,
    /// The waiter that the slot was notified of.
    notified: Option<HoldId>,
    /// When the server last showed the record.
    shown: Instant,
    /// Whether this process has used the key before.
    is_used_again: bool,
}

/// A hold or a place of this process.
struct OwnClaim {
    id: HoldId,
    part: Role,
    /// [`LockRecord::revision`] when it was last confirmed; 0 while the first call is under way.
    revision: u64,
    /// When it is given up, because the slot makes no more calls for it.
    until: Instant,
    /// The longest ttl that was asked for.
    ttl: Duration,
    lock_delay: Duration,
    /// Whether it must be removed from the record, because it may not expire by itself.
    may_have_heartbeat: bool,
}

enum Role {
    Place(Box<AcquireRequest>),
    Hold { mode: LockMode, session: u64 },
    Released,
}

/// The clocks and the floor of tokens for a decision.
#[derive(Clone, Copy)]
pub(super) struct Moment {
    pub(super) now: Instant,
    pub(super) wall: i64,
    pub(super) floor: u64,
    pub(super) pace: Duration,
}

/// The consequences of a draft.
pub(super) enum Decided<T> {
    /// It must be made again when these questions are answered.
    Needs(Vec<HeartbeatQuery>),
    /// The answer needs no write.
    Answer(T),
    /// The answer counts if this record is written.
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

    /// The record of a key as it was last seen; `None` if it is not known, or being written.
    pub(super) fn latest(&self, key: &Key) -> Option<Snapshot> {
        self.state().locks.get(key)?.latest.clone()
    }

    /// Drafts a call on a record.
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

    /// Notes that the record is not known: it is about to be written, or was edited.
    pub(super) fn invalidate(&self, key: &Key) {
        if let Some(lock) = self.state().locks.get_mut(key) {
            lock.latest = None;
        }
    }

    /// Notes a record that was read or written by a request that was sent at `asked`, as it was at `at`.
    pub(super) fn saw(&self, key: &Key, known: Option<Snapshot>, at: Instant, asked: Instant) {
        let now = self.clock.now();
        let mut state = self.state();
        let lock = state.locks.entry(key.clone()).or_default();
        // This answer is newer than all that was seen before its request, also if its revision is lower: after a restore, or after a
        // deletion and a write by a process whose clock is behind.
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

    /// Notes an attempt before it asks for a place, because the key may be given to it before the answer arrives.
    pub(super) fn asks(&self, request: &AcquireRequest) {
        let mut state = self.state();
        state.make_room(&request.key);
        let lock = state.locks.entry(request.key.clone()).or_default();
        if request.queue_entry.is_some() && lock.own(request.hold).is_none() {
            lock.own.push(OwnClaim::place(request, 0, self.clock.now()));
        }
    }

    /// Notes the answer to an attempt: a hold whose session is returned, or a place.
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

    /// Notes that an attempt has a place, or none.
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

    /// Notes that nothing is left of an attempt, or soon will be.
    pub(super) fn leaves(&self, key: &Key, hold: HoldId) {
        let mut state = self.state();
        if let Some(lock) = state.locks.get_mut(key) {
            lock.take(hold);
            lock.is_used_again = true;
        }
        self.plan(&mut state, key);
    }

    /// Notes that a hold is lost or about to be released. It stays known until its claim is removed, because a heartbeat may extend it.
    pub(super) fn releases(&self, key: &Key, hold: HoldId) {
        self.change_own(key, hold, |own| own.part = Role::Released);
    }

    /// Notes that a heartbeat may extend a hold from now on. The hold is released when it was not renewed for its ttl and its lock delay.
    pub(super) fn renews(&self, key: &Key, hold: HoldId, ttl: Duration) {
        let now = self.clock.now();
        self.change_own(key, hold, |own| {
            own.ttl = own.ttl.max(ttl);
            own.until = now.saturating_add(own.ttl + own.lock_delay);
            own.may_have_heartbeat = true;
        });
    }

    /// Notes that a hold was written in this revision.
    pub(super) fn renewed(&self, key: &Key, hold: HoldId, revision: u64) {
        self.change_own(key, hold, |own| own.revision = own.revision.max(revision));
    }

    fn change_own(&self, key: &Key, hold: HoldId, change: impl FnOnce(&mut OwnClaim)) {
        let mut state = self.state();
        if let Some(own) = state.locks.get_mut(key).and_then(|lock| lock.own(hold)) {
            change(own);
        }
    }

    /// The claims that get no calls any more, and whether a heartbeat may extend each.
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

    /// Whether this process has a claim or a watch.
    pub(super) fn has_work(&self) -> bool {
        let state = self.state();
        state.watches.next().is_some() || state.locks.values().any(|lock| !lock.own.is_empty())
    }

    /// The ttl of the heartbeat that extends a hold, if its renewal changes nothing else.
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

    /// Whether the server has shown the record since `since`.
    pub(super) fn was_shown(&self, key: &Key, since: Instant) -> bool {
        let state = self.state();
        state
            .locks
            .get(key)
            .is_some_and(|lock| lock.latest.is_some() && lock.shown >= since)
    }

    /// The oldest waiter that a hold in this mode blocks, as far as is known.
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

    /// Changes the heartbeats.
    pub(super) fn heartbeats<T>(&self, act: impl FnOnce(&mut HeartbeatTable) -> T) -> T {
        act(&mut self.state().heartbeats)
    }

    /// Notes the heartbeat of another process. If it has stopped, the waiters for its keys ask again.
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
        let Heartbeat::Stopped { .. } = state.heartbeats.state(id) else {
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

    /// Has the heartbeat of a holder watched for a while.
    pub(super) fn watch_heartbeat(&self, id: HeartbeatId) {
        let now = self.clock.now();
        let mut state = self.state();
        // Longer than the pause between two looks of a waiter.
        let until = now.saturating_add(UNUSED * 3);
        if state.watches.want(&RecordName::Heartbeat(id), now, until) {
            self.watches.notify_one();
        }
    }

    /// Plans the watch of a key's record after its use has changed.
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
            // A notification since the last one is kept, so none is missed.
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
                    tracing::debug!(%error, "a heartbeat cannot be read");
                }
                return;
            }
            _ => return,
        };
        let known = stored
            .map(|stored| Snapshot::parse(key, &stored))
            .transpose();
        let Ok(known) = known else {
            // The next call reads the record, and reports the error.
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
