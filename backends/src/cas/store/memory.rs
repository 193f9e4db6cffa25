//! The `memory` backend, which keeps its records in this process. It is meant for development, for
//! tests, and for pods that need locks only among their own processes.
//!
//! * **Exclusion** is limited to one sidecar process.
//! * **Tokens** are at least the current time in milliseconds since 1970: the wall clock when the
//!   backend was created, plus the boot time that has elapsed since. So they keep increasing across
//!   restarts, unless the wall clock was set back in between.
//! * **Bounds:** the record of a free key without a mark is deleted by the first write after the
//!   clock has passed its token, and the policy limits the number of keys in use. A mark lasts for
//!   its `keep`, and their number has no limit.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::{BackendError, Instant, Key, backend::BackendProfile, record::RecordVersion};
use tokio::sync::broadcast::{self, error::RecvError};

use super::{ConditionalWrite, RecordName, RecordPage, Store, StoredRecord, WriteResult};
use crate::cas::server_clock::ServerClock;
use crate::{
    Participant, Scope,
    cas::{CasBackend, store::StoreWatcher},
};

/// How many change notifications are buffered for a backend that lags behind.
const CHANGE_BUFFER_SIZE: usize = 1_000;
/// The number of records per page of a listing.
const PAGE_SIZE: usize = 500;

/// The state that all `memory` backends of a process share.
pub struct MemoryStore {
    clock: Clock,
    scopes: Mutex<HashMap<Scope, Arc<SharedRecords>>>,
}

/// A backend for one scope of a [`MemoryStore`].
pub type Memory = CasBackend<ScopedMemoryStore>;

/// The [`Store`] for one scope of a [`MemoryStore`].
pub struct ScopedMemoryStore {
    clock: Clock,
    /// The wall clock at `created_at`, in milliseconds since 1970.
    created_wall_ms: i64,
    created_at: Instant,
    records: Arc<SharedRecords>,
}

/// The records of one scope, which all its backends share.
struct SharedRecords {
    state: Mutex<ScopeState>,
    changes: broadcast::Sender<RecordName>,
}

#[derive(Default)]
struct ScopeState {
    records: BTreeMap<RecordName, MemoryRecord>,
    last_version: u64,
    /// The highest token of all deleted records.
    floor: u64,
    /// The last token and the name of each record that was written as unused.
    unused: BTreeSet<(u64, RecordName)>,
}

struct MemoryRecord {
    value: Vec<u8>,
    /// The key's last token, if it is free and has no mark.
    unused_token: Option<u64>,
    version: u64,
    written_at: Instant,
}

impl MemoryStore {
    /// Creates an empty store.
    pub fn new(clock: Clock) -> Self {
        Self {
            clock,
            scopes: Mutex::default(),
        }
    }

    /// Creates a backend on this store. All backends with the same scope share their keys.
    pub fn connect(&self, scope: &Scope) -> Memory {
        self.connect_as(scope, Participant::default())
    }

    /// Like [`Self::connect`], for a particular sidecar.
    pub fn connect_as(&self, scope: &Scope, participant: Participant) -> Memory {
        Memory::new(self.scoped(scope), self.clock.clone(), participant)
    }

    /// Returns the raw records of one scope as a [`Store`], without the lock algorithm on top.
    pub fn scoped(&self, scope: &Scope) -> ScopedMemoryStore {
        let mut scopes = self.scopes.lock();
        let records = scopes.entry(scope.clone()).or_insert_with(|| {
            Arc::new(SharedRecords {
                state: Mutex::default(),
                changes: broadcast::Sender::new(CHANGE_BUFFER_SIZE),
            })
        });

        ScopedMemoryStore {
            clock: self.clock.clone(),
            created_wall_ms: self.clock.wall().unix_millis(),
            created_at: self.clock.now(),
            records: Arc::clone(records),
        }
    }
}

impl ScopeState {
    fn get(&self, name: &RecordName, now: Instant) -> Option<StoredRecord> {
        let record = self.records.get(name)?;
        Some(StoredRecord {
            value: record.value.clone(),
            version: RecordVersion(record.version.to_string().into()),
            age: now.saturating_since(record.written_at),
        })
    }

    /// Deletes the unused records whose tokens the clock has passed. Deleting one sooner would
    /// raise the floor, and with it the tokens of all keys, ahead of the clock.
    fn delete_unused(&mut self, wall_ms: i64) {
        let is_passed = |(token, _): &(u64, _)| token.cast_signed() < wall_ms;

        while self.unused.first().is_some_and(is_passed)
            && let Some((token, name)) = self.unused.pop_first()
        {
            let record = self.records.get(&name);
            if record.is_some_and(|record| record.unused_token == Some(token)) {
                self.records.remove(&name);
                self.floor = self.floor.max(token);
            }
        }
    }
}

impl Store for ScopedMemoryStore {
    const PROFILE: BackendProfile = BackendProfile::MEMORY;
    const IS_LOCAL: bool = true;

    fn queue_write_interval(&self) -> Duration {
        Duration::ZERO
    }

    fn location(&self, _: &RecordName) -> String {
        "a record in memory".to_owned()
    }

    async fn read(&self, name: &RecordName) -> Result<Option<StoredRecord>, BackendError> {
        Ok(self.records.state.lock().get(name, self.clock.now()))
    }

    async fn write(&self, write: ConditionalWrite<'_>) -> Result<WriteResult, BackendError> {
        let now = self.clock.now();
        let mut state = self.records.state.lock();

        let current = state.get(write.name, now);
        // The floor matters only to a write that creates the record.
        let is_floor_current = write.version.is_some() || write.floor == state.floor;
        if current.as_ref().map(|stored| &stored.version) != write.version || !is_floor_current {
            return Ok(WriteResult::ConflictWith(current));
        }

        state.last_version += 1;
        let version = state.last_version;

        let wall_ms = self.wall_clock_ms();
        let free = write.lock.filter(|lock| lock.claims.is_empty());
        let unused = free.filter(|lock| !lock.has_mark(wall_ms));
        let record = MemoryRecord {
            value: write.value,
            unused_token: unused.map(|lock| lock.token),
            version,
            written_at: now,
        };
        if let Some(token) = record.unused_token {
            state.unused.insert((token, write.name.clone()));
        }
        state.records.insert(write.name.clone(), record);
        state.delete_unused(wall_ms);
        drop(state);

        // Skip the notification if there is only one receiver, which is this backend itself.
        if self.records.changes.receiver_count() > 1 {
            let _ = self.records.changes.send(write.name.clone());
        }
        Ok(WriteResult::Applied(RecordVersion(
            version.to_string().into(),
        )))
    }

    async fn floor(&self) -> Result<u64, BackendError> {
        Ok(self.records.state.lock().floor)
    }

    fn wall_clock_ms(&self) -> i64 {
        let elapsed_ms = self
            .clock
            .now()
            .saturating_since(self.created_at)
            .as_millis();
        self.created_wall_ms
            .saturating_add(i64::try_from(elapsed_ms).unwrap_or(i64::MAX))
    }

    fn server_clock(&self) -> Option<&ServerClock> {
        None
    }

    async fn watch(&self, watcher: &impl StoreWatcher) {
        let mut changes = self.records.changes.subscribe();
        loop {
            match changes.recv().await {
                Ok(name) => {
                    let stored = self.records.state.lock().get(&name, self.clock.now());
                    watcher.on_change(&name, stored, self.wall_clock_ms());
                }
                Err(RecvError::Lagged(_)) => watcher.on_watches_lost(),
                // The sender lives as long as this store.
                Err(RecvError::Closed) => return,
            }
        }
    }

    async fn list(&self, cursor: Option<String>) -> Result<RecordPage, BackendError> {
        let now = self.clock.now();
        let state = self.records.state.lock();

        let first =
            cursor.map(|cursor| parse_cursor(&cursor).ok_or_else(BackendError::stale_cursor));
        let start = first.transpose()?.map_or(Bound::Unbounded, Bound::Included);
        // Locks and heartbeats sort before the other records.
        let range = (start, Bound::Excluded(RecordName::Sweep));
        let mut names = state.records.range(range).map(|(name, _)| name);

        let page = names.by_ref().take(PAGE_SIZE);
        let records = page.filter_map(|name| Some((name.clone(), state.get(name, now)?)));
        Ok(RecordPage {
            records: records.collect(),
            next_cursor: names.next().and_then(format_cursor),
        })
    }

    async fn delete(
        &self,
        records: Vec<(RecordName, RecordVersion)>,
        floor: u64,
    ) -> Result<(), BackendError> {
        let now = self.clock.now();
        let mut state = self.records.state.lock();
        state.floor = state.floor.max(floor);

        for (name, version) in records {
            let stored = state.get(&name, now);
            if stored.is_some_and(|stored| stored.version == version) {
                state.records.remove(&name);
            }
        }
        Ok(())
    }
}

/// Returns the cursor of the page that starts with this lock or heartbeat.
fn format_cursor(first: &RecordName) -> Option<String> {
    match first {
        RecordName::Lock(key) => Some(format!("lock {key}")),
        RecordName::Heartbeat(id) => Some(format!("heartbeat {id}")),
        RecordName::Sweep | RecordName::Floor => None,
    }
}

/// Reverses [`format_cursor`].
fn parse_cursor(cursor: &str) -> Option<RecordName> {
    match cursor.split_once(' ')? {
        ("lock", key) => Key::try_new(key).ok().map(RecordName::Lock),
        ("heartbeat", id) => id.parse().ok().map(RecordName::Heartbeat),
        _ => None,
    }
}

impl fmt::Debug for MemoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryStore").finish_non_exhaustive()
    }
}
