//! The simulated store, its network, and processes with clocks of their own.

use std::{
    cell::RefCell,
    collections::{BTreeMap, hash_map::DefaultHasher},
    hash::{Hash as _, Hasher as _},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::{Instant as BootInstant, Key, record::RecordVersion};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::{
    sync::broadcast,
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::cas::store::{RecordName, StoredRecord, WriteResult};
pub(super) use wire::Wire;

mod wire;

/// The maximum delay of a message, in milliseconds.
const LATEST: u64 = 2_500;
/// The suffix of a lock record that a newer version of the sidecar has written: an unknown field.
const NEWER: &[u8] = br#","newer":true}"#;

/// How the store assigns versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Versions {
    /// One counter for all records, as in etcd.
    Global,
    /// One counter per record. It restarts after a deletion, so each write also compares the total
    /// number of deletions.
    Own,
    /// A hash of the content, like the `ETag`s of S3.
    Content,
}

/// A safeguard that is deliberately removed, to show that the checks detect its absence.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Flaw {
    None,
    /// A claim's age is computed from its writer's wall clock.
    TrustsWallClocks,
    /// Writes of lock records do not compare the version.
    WritesAnyVersion,
    /// A deletion does not raise the token floor.
    ForgetsFloor,
    /// A claim counts as unchanged from before it was first seen.
    CountsFromBefore,
    /// A record is deleted although it was written since the sweep read it.
    DeletesAnyVersion,
    /// A heartbeat is stopped before its ttl has passed.
    StopsEarly,
    /// A heartbeat is stopped although it has beaten since it was read.
    StopsAnyVersion,
    /// A record is written without the fields of a newer version.
    DropsFields,
}

impl Flaw {
    /// Each flaw, with the seed of a world that exposes it.
    pub(super) const ALL: [(Self, u64); 8] = [
        (Self::TrustsWallClocks, 1),
        (Self::WritesAnyVersion, 1),
        (Self::ForgetsFloor, 1),
        (Self::CountsFromBefore, 18),
        (Self::DeletesAnyVersion, 19),
        (Self::StopsEarly, 18),
        (Self::StopsAnyVersion, 7),
        (Self::DropsFields, 1),
    ];
}

thread_local! {
    static RNG: RefCell<StdRng> = RefCell::new(StdRng::seed_from_u64(0));
}

/// Reseeds this thread's random number generator.
pub(super) fn seed(seed: u64) {
    RNG.with(|rng| *rng.borrow_mut() = StdRng::seed_from_u64(seed));
}

pub(super) fn random() -> u64 {
    RNG.with(|rng| rng.borrow_mut().random())
}

/// Returns true with a probability of `percent` %.
pub(super) fn chance(percent: u64) -> bool {
    random() % 100 < percent
}

/// Returns a random number in `from..=to`.
pub(super) fn between(from: u64, to: u64) -> u64 {
    from + random() % (to - from + 1)
}

pub(super) const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// The store and the network of one simulation.
pub(super) struct World {
    start: Instant,
    versions: Versions,
    pub(super) flaw: Flaw,
    /// Whether messages are currently being lost, delayed or duplicated.
    pub(super) is_faulty: AtomicBool,
    /// Whether half of all messages are slow.
    is_slow: bool,
    pub(super) pace: Mutex<Duration>,
    /// Whether a write has dropped the field that a newer version added.
    pub(super) has_lost_field: AtomicBool,
    state: Mutex<State>,
    changes: broadcast::Sender<RecordName>,
    /// The messages in flight. They arrive even if their sender has given up.
    messages: Mutex<JoinSet<()>>,
}

#[derive(Default)]
struct State {
    writes: u64,
    /// The total size of all writes, including rejected ones.
    bytes: usize,
    deletions: u64,
    floor: u64,
    /// The value and the version of each record.
    records: BTreeMap<RecordName, (Vec<u8>, u64)>,
}

/// A simulated process, with its own clocks and faults.
pub(super) struct Process {
    pub(super) number: usize,
    start: Instant,
    /// Its boot clock at `start`, in nanoseconds.
    base: u64,
    /// The speed of its boot clock, where 100,000 is true time. Any two processes differ by at most
    /// 1 %.
    rate: u64,
    /// How far its wall clock is ahead of the true time, in milliseconds.
    skew: Mutex<i64>,
    frozen_until: Mutex<Instant>,
    pub(super) is_dead: AtomicBool,
    /// Until this instant, none of its messages arrive.
    cut_until: Mutex<Instant>,
}

impl World {
    pub(super) fn new(versions: Versions, flaw: Flaw, is_slow: bool) -> Arc<Self> {
        Arc::new(Self {
            start: Instant::now(),
            versions,
            flaw,
            is_faulty: AtomicBool::new(false),
            is_slow,
            pace: Mutex::default(),
            has_lost_field: AtomicBool::new(false),
            state: Mutex::default(),
            changes: broadcast::channel(100_000).0,
            messages: Mutex::default(),
        })
    }

    fn get(&self, name: &RecordName) -> Option<StoredRecord> {
        let state = self.state.lock();
        let (value, version) = state.records.get(name)?.clone();
        let version = match self.versions {
            Versions::Own => {
                format!("{}/{version}", state.deletions)
            }
            _ => version.to_string(),
        };
        Some(StoredRecord {
            value,
            version: RecordVersion(version.into()),
            age: Duration::ZERO,
        })
    }

    /// Returns the number of writes that took effect, and the number of bytes that the store has
    /// received.
    pub(super) fn load(&self) -> (u64, usize) {
        let state = self.state.lock();
        (state.writes, state.bytes)
    }

    /// Takes a backup, and restores it after a delay. As on the real servers, a version is never
    /// reused for different content.
    pub(super) async fn restore(&self, after: Duration) {
        let backup = {
            let state = self.state.lock();
            (state.records.clone(), state.floor)
        };

        sleep(after).await;
        let mut state = self.state.lock();
        let (records, floor) = backup;
        state.records = records;
        state.floor = floor;
        state.deletions += 1;
    }

    /// Deletes all heartbeat records, as a lifecycle rule or an administrator might.
    pub(super) fn delete_heartbeats(&self) {
        let mut state = self.state.lock();
        state
            .records
            .retain(|name, _| !matches!(name, RecordName::Heartbeat(_)));
        state.deletions += 1;
    }

    /// Returns the record of a key as a string, for failure messages.
    pub(super) fn show(&self, key: &Key) -> String {
        let stored = self.get(&RecordName::Lock(key.clone()));
        stored.map_or_else(String::new, |stored| {
            String::from_utf8_lossy(&stored.value).into_owned()
        })
    }

    /// Writes a record, or deletes it if `value` is `None`, provided that the version and the floor
    /// match.
    fn apply(
        &self,
        name: &RecordName,
        value: Option<Vec<u8>>,
        version: Option<&RecordVersion>,
        floor: u64,
    ) -> WriteResult {
        let current = self.get(name);
        let is_any = match self.flaw {
            Flaw::WritesAnyVersion => matches!(name, RecordName::Lock(_)),
            Flaw::DeletesAnyVersion => value.is_none(),
            Flaw::StopsAnyVersion => value.as_ref().is_some_and(|value| {
                String::from_utf8_lossy(value).contains(r#""isStopped":true"#)
            }),
            _ => false,
        };
        let is_same = current.as_ref().map(|stored| &stored.version) == version;

        let mut state = self.state.lock();
        state.bytes += value.as_ref().map_or(0, Vec::len);
        if !(is_same || is_any) || state.floor != floor {
            return if chance(50) {
                WriteResult::Found(current)
            } else {
                WriteResult::Changed
            };
        }

        if let (Some(old), Some(new), Flaw::None | Flaw::DropsFields) =
            (&current, &value, self.flaw)
        {
            let is_lost = old.value.ends_with(NEWER) && !new.ends_with(NEWER);
            self.has_lost_field.fetch_or(is_lost, Ordering::Relaxed);
        }

        state.writes += 1;
        state.deletions += u64::from(value.is_none());
        let own = || {
            let version = current.as_ref().map(|stored| &stored.version.0);
            let number =
                version.and_then(|version| version.rsplit('/').next()?.parse::<u64>().ok());
            number.map_or(0, |number| number + 1)
        };
        let number = match self.versions {
            Versions::Global => state.writes,
            Versions::Own => own(),
            Versions::Content => {
                let mut hasher = DefaultHasher::new();
                value.hash(&mut hasher);
                hasher.finish()
            }
        };

        match value {
            Some(value) => state.records.insert(name.clone(), (value, number)),
            None => state.records.remove(name),
        };
        drop(state);

        let _ = self.changes.send(name.clone());
        let written = self.get(name);
        let deleted = || RecordVersion("".into());
        WriteResult::Done(written.map_or_else(deleted, |stored| stored.version))
    }

    fn is_faulty(&self) -> bool {
        self.is_faulty.load(Ordering::Relaxed)
    }

    /// Returns a random delay for one message.
    fn delay(&self) -> Duration {
        let quick = Duration::from_micros(between(500, 5_000));
        if !self.is_faulty() {
            return quick;
        }
        if self.is_slow {
            return if chance(50) {
                quick
            } else {
                millis(between(20, 450))
            };
        }
        match between(0, 99) {
            0..80 => quick,
            80..95 => millis(between(5, 300)),
            _ => millis(between(300, LATEST)),
        }
    }
}

impl Process {
    pub(super) fn new(world: &World, number: usize) -> Arc<Self> {
        Arc::new(Self {
            number,
            start: world.start,
            base: between(1, 1_000_000) * 1_000_000_000,
            rate: between(99_500, 100_500),
            skew: Mutex::default(),
            frozen_until: Mutex::new(Instant::now()),
            is_dead: AtomicBool::new(false),
            cut_until: Mutex::new(Instant::now()),
        })
    }

    pub(super) fn now(&self) -> BootInstant {
        let passed = u64::try_from(self.start.elapsed().as_nanos()).unwrap();
        BootInstant::from_nanos(self.base + passed / 100_000 * self.rate)
    }

    /// Converts an instant on this process's boot clock to true time.
    pub(super) fn truth(&self, at: BootInstant) -> Instant {
        let passed = at.as_nanos().saturating_sub(self.base) / self.rate * 100_000;
        self.start + Duration::from_nanos(passed)
    }

    pub(super) fn clock(self: &Arc<Self>) -> Clock {
        let process = Arc::clone(self);
        Clock::simulated(move || process.now())
    }

    /// Sets the process's wall clock `skew_ms` ahead of the true time.
    pub(super) fn set_wall_clock(&self, skew_ms: i64) {
        *self.skew.lock() = skew_ms;
    }

    pub(super) fn freeze(&self, time: Duration) {
        let mut until = self.frozen_until.lock();
        *until = (*until).max(Instant::now() + time);
    }

    pub(super) fn cut_off(&self, time: Duration) {
        *self.cut_until.lock() = Instant::now() + time;
    }

    fn is_cut(&self) -> bool {
        *self.cut_until.lock() > Instant::now()
    }

    /// Waits while the process is frozen. Never returns if it is dead.
    pub(super) async fn thaw(&self) {
        loop {
            if self.is_dead.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            let until = *self.frozen_until.lock();
            if until <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(until).await;
        }
    }
}
