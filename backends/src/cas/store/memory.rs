//! The `memory` backend, which keeps its records in this process. It is meant for development, for
//! tests, and for pods that need locks only among their own processes.
//!
//! * **Exclusion** is limited to one sidecar process (safety class *Local*).
//! * **Tokens** are at least the current time in milliseconds since 1970: the wall clock when the
//!   backend was created, plus the boot time that has elapsed since. So they keep increasing across
//!   restarts, unless the wall clock was set back in between.
//! * **Bounds:** the record of a free key without a mark is deleted immediately, and the policy
//!   limits the number of other lock records. [`MAX_FENCES`] limits the fenced keys. Beyond it new
//!   fences are refused, because evicting an old one would let a stale token pass.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::{
    BackendError, Instant,
    backend::{BackendProfile, CallOutcome, ErrorCategory},
    record::RecordVersion,
};
use tokio::sync::broadcast::{self, error::RecvError};

use super::{ConditionalWrite, RecordName, RecordPage, Store, StoredRecord, WriteResult};
use crate::{
    Scope,
    cas::{CasBackend, store::Watcher},
};

/// The maximum number of fenced keys in one scope.
const MAX_FENCES: usize = 100_000;
/// How many change notifications are buffered for a backend that lags behind.
const BACKLOG: usize = 1_000;
/// The number of records per page of a listing.
const PAGE: usize = 1_000;

/// The state that all `memory` backends of a process share.
pub struct MemoryStore {
    clock: Clock,
    scopes: Mutex<HashMap<Scope, Arc<Records>>>,
}

/// A backend for one scope of a [`MemoryStore`].
pub type Memory = CasBackend<Local>;

/// The [`Store`] for one scope of a [`MemoryStore`].
pub struct Local {
    clock: Clock,
    /// The wall clock at `created_at`, in milliseconds since 1970.
    created_wall_ms: i64,
    created_at: Instant,
    records: Arc<Records>,
}

/// The records of one scope, which all its backends share.
struct Records {
    state: Mutex<Contents>,
    changes: broadcast::Sender<RecordName>,
}

#[derive(Default)]
struct Contents {
    records: BTreeMap<RecordName, Record>,
    versions: u64,
    fences: usize,
    /// The highest token of all deleted records.
    floor: u64,
}

struct Record {
    value: Vec<u8>,
    version: u64,
    written: Instant,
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
        Memory::new(self.scoped(scope), self.clock.clone())
    }

    /// Returns the raw records of one scope as a [`Store`], without the lock algorithm on top.
    pub fn scoped(&self, scope: &Scope) -> Local {
        let mut scopes = self.scopes.lock();
        let records = scopes.entry(scope.clone()).or_insert_with(|| {
            Arc::new(Records {
                state: Mutex::default(),
                changes: broadcast::channel(BACKLOG).0,
            })
        });

        Local {
            clock: self.clock.clone(),
            created_wall_ms: self.clock.wall().unix_millis(),
            created_at: self.clock.now(),
            records: Arc::clone(records),
        }
    }
}

impl Contents {
    fn get(&self, name: &RecordName, now: Instant) -> Option<StoredRecord> {
        let record = self.records.get(name)?;
        Some(StoredRecord {
            value: record.value.clone(),
            version: RecordVersion(record.version.to_string().into()),
            age: now.saturating_since(record.written),
        })
    }

    fn remove(&mut self, name: &RecordName) {
        self.records.remove(name);
        self.fences -= usize::from(matches!(name, RecordName::Fence(_)));
    }
}

impl Store for Local {
    const PROFILE: BackendProfile = BackendProfile::MEMORY;
    const IS_LOCAL: bool = true;

    fn pace(&self) -> Duration {
        Duration::ZERO
    }

    fn removal(&self, _: &RecordName) -> String {
        "restart the sidecar".to_owned()
    }

    async fn read(&self, name: &RecordName) -> Result<Option<StoredRecord>, BackendError> {
        Ok(self.records.state.lock().get(name, self.clock.now()))
    }

    async fn write(&self, put: ConditionalWrite<'_>) -> Result<WriteResult, BackendError> {
        let now = self.clock.now();
        let mut state = self.records.state.lock();

        let current = state.get(put.name, now);
        // The floor matters only to a write that creates the record.
        let has_floor = put.version.is_some() || put.floor == state.floor;
        if current.as_ref().map(|stored| &stored.version) != put.version || !has_floor {
            return Ok(WriteResult::Found(current));
        }

        let is_new_fence = current.is_none() && matches!(put.name, RecordName::Fence(_));
        if is_new_fence && state.fences == MAX_FENCES {
            let message = "the memory backend cannot fence any more keys";
            return Err(BackendError::new(
                ErrorCategory::Full,
                CallOutcome::NotApplied,
                message,
            ));
        }

        state.fences += usize::from(is_new_fence);
        state.versions += 1;
        let version = state.versions;

        // Delete the record of a free, unmarked key right away instead of storing it.
        let free = put.lock.filter(|lock| lock.claims.is_empty());
        if let Some(unused) = free.filter(|lock| !lock.is_marked(self.wall_clock_ms())) {
            state.floor = state.floor.max(unused.token);
            state.remove(put.name);
        } else {
            let record = Record {
                value: put.value,
                version,
                written: now,
            };
            state.records.insert(put.name.clone(), record);
        }
        drop(state);

        // Skip the notification if there is only one receiver, which is this backend itself.
        if self.records.changes.receiver_count() > 1 {
            let _ = self.records.changes.send(put.name.clone());
        }
        Ok(WriteResult::Done(RecordVersion(version.to_string().into())))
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

    async fn watch(&self, watcher: &impl Watcher) {
        let mut changes = self.records.changes.subscribe();
        loop {
            match changes.recv().await {
                Ok(name) => {
                    let stored = self.records.state.lock().get(&name, self.clock.now());
                    watcher.changed(&name, stored, self.wall_clock_ms());
                }
                Err(RecvError::Lagged(_)) => watcher.forget(),
                // The sender lives as long as this store.
                Err(RecvError::Closed) => return,
            }
        }
    }

    async fn list(&self, from: Option<String>) -> Result<RecordPage, BackendError> {
        let now = self.clock.now();
        let state = self.records.state.lock();

        let first = from.and_then(|from| from.parse().ok()).unwrap_or(0);
        let names = state.records.keys().skip(first).take(PAGE);
        let records = names.filter_map(|name| Some((name.clone(), state.get(name, now)?)));
        Ok(RecordPage {
            records: records.collect(),
            next: (first + PAGE < state.records.len()).then(|| (first + PAGE).to_string()),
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
                state.remove(&name);
            }
        }
        Ok(())
    }
}

impl fmt::Debug for MemoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryStore").finish_non_exhaustive()
    }
}
