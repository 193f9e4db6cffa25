//! The backend `memory`: records in the process, for development, tests, and pods that need locks only among their own
//! processes.
//!
//! * **Exclusion** is limited to one process: class `Local`.
//! * **Tokens** are never below the milliseconds since 1970, as the boot clock has counted them since the store was created. So they
//!   increase across a restart of the process, unless the wall clock was set back in between.
//! * **Bounds:** the record of a free key without a mark is deleted at once. The policy limits the others, and [`MAX_FENCES`] the fenced keys: a new
//!   one is refused above it, because dropping an old one would let a stale token pass.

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

/// The most fenced keys in one scope.
const MAX_FENCES: usize = 100_000;
/// How many changes are kept for a backend that has not taken them.
const BACKLOG: usize = 1_000;
/// How many records a page of a list has.
const PAGE: usize = 1_000;

/// The state that all `memory` backends of a process share.
pub struct MemoryStore {
    clock: Clock,
    scopes: Mutex<HashMap<Scope, Arc<Records>>>,
}

/// One sidecar's access to a [`MemoryStore`], for one scope.
pub type Memory = CasBackend<Local>;

/// The records of a scope.
pub struct Local {
    clock: Clock,
    /// Milliseconds since 1970 when the store was created, and that instant.
    epoch: (i64, Instant),
    records: Arc<Records>,
}

struct Records {
    state: Mutex<Contents>,
    changes: broadcast::Sender<RecordName>,
}

#[derive(Default)]
struct Contents {
    records: BTreeMap<RecordName, Record>,
    versions: u64,
    fences: usize,
    /// The highest token of deleted records.
    floor: u64,
}

struct Record {
    value: Vec<u8>,
    version: u64,
    written: Instant,
}

impl MemoryStore {
    /// An empty store.
    pub fn new(clock: Clock) -> Self {
        Self {
            clock,
            scopes: Mutex::default(),
        }
    }

    /// A backend on this store. All backends of one scope share its keys.
    pub fn connect(&self, scope: &Scope) -> Memory {
        let mut scopes = self.scopes.lock();
        let records = scopes.entry(scope.clone()).or_insert_with(|| {
            Arc::new(Records {
                state: Mutex::default(),
                changes: broadcast::channel(BACKLOG).0,
            })
        });
        let store = Local {
            clock: self.clock.clone(),
            epoch: (self.clock.wall().unix_millis(), self.clock.now()),
            records: Arc::clone(records),
        };
        Memory::new(store, self.clock.clone())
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
        // The only receiver may be this backend itself.
        if self.records.changes.receiver_count() > 1 {
            let _ = self.records.changes.send(put.name.clone());
        }
        Ok(WriteResult::Done(RecordVersion(version.to_string().into())))
    }

    async fn floor(&self) -> Result<u64, BackendError> {
        Ok(self.records.state.lock().floor)
    }

    fn wall_clock_ms(&self) -> i64 {
        let (wall, at) = self.epoch;
        let passed = self.clock.now().saturating_since(at).as_millis();
        wall.saturating_add(i64::try_from(passed).unwrap_or(i64::MAX))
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
