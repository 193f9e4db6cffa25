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
use pawl_lock::{
    Instant as BootInstant, Key,
    record::{RecordCodec as _, RecordVersion, heartbeat::HeartbeatRecord},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::{
    sync::broadcast,
    task::JoinSet,
    time::{Instant, sleep},
};

use super::plan::{Flaw, Latency, StorePlan, VersionScheme};
use crate::cas::store::{RecordName, StoredRecord, WriteResult};
pub(super) use store::SimulatedStore;

mod store;

/// The maximum delay of a message, in milliseconds.
const MAX_DELAY_MS: u64 = 2_500;
/// The true time at which each world starts, in milliseconds since 1970.
const START_MS: i64 = 1_700_000_000_000;
/// The suffix of a lock record that a newer version of the sidecar has written: an unknown field.
const NEWER_VERSION_SUFFIX: &[u8] = br#","newer":true}"#;

thread_local! {
    static RNG: RefCell<StdRng> = RefCell::new(StdRng::seed_from_u64(0));
}

/// Reseeds this thread's random number generator.
pub(super) fn reseed(seed: u64) {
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

pub(super) fn random_index(len: usize) -> usize {
    usize::try_from(random() % len as u64).unwrap()
}

pub(super) fn pick<T: Copy>(choices: &[T]) -> T {
    choices[random_index(choices.len())]
}

/// Returns a clock error of up to `hours` in either direction, in milliseconds.
pub(super) fn random_skew(hours: u64) -> i64 {
    let skew_ms = i64::try_from(between(0, hours * 3_600_000)).unwrap();
    if chance(50) { skew_ms } else { -skew_ms }
}

pub(super) const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// The store and the network of one simulation.
pub(super) struct World {
    start: Instant,
    plan: StorePlan,
    pub(super) flaw: Flaw,
    /// Whether messages are currently being lost, delayed or duplicated.
    pub(super) is_faulty: AtomicBool,
    /// Whether the watches report nothing, without failing.
    pub(super) loses_all_events: AtomicBool,
    /// Whether every listing fails, while all other requests work.
    pub(super) fails_lists: AtomicBool,
    pub(super) queue_write_interval: Mutex<Duration>,
    /// The first violation that the store or a sidecar has reported.
    violation: Mutex<Option<String>>,
    pub(super) requests: Mutex<RequestCounts>,
    state: Mutex<StoreState>,
    changes: broadcast::Sender<RecordName>,
    /// The messages in flight. They arrive even if their sender has given up.
    messages: Mutex<JoinSet<()>>,
}

/// The requests that the sidecars have sent, as a bucket would bill them.
#[derive(Default, Debug)]
pub(super) struct RequestCounts {
    /// Reads, including one for each listed record.
    pub(super) reads: usize,
    /// Writes, deletions and listings.
    pub(super) writes: usize,
}

#[derive(Default)]
struct StoreState {
    writes: u64,
    /// The total size of all writes, including rejected ones.
    bytes: usize,
    deletions: u64,
    floor: u64,
    /// The value and the version of each record.
    records: BTreeMap<RecordName, (Vec<u8>, u64)>,
}

/// A simulated process, with its own clocks and faults.
pub(super) struct SimulatedProcess {
    pub(super) number: usize,
    start: Instant,
    /// Its boot clock at `start`, in nanoseconds. A simulated [`Clock`] shows the same number as
    /// its wall time, which is wrong by up to 60 days.
    boot_offset_ns: u64,
    /// The speed of its boot clock, where 100,000 is true time. Any two processes differ by at most
    /// 1 %.
    clock_rate: u64,
    /// How far its wall clock is ahead of the true time in a world without a server clock, in
    /// milliseconds.
    skew_ms: Mutex<i64>,
    frozen_until: Mutex<Instant>,
    pub(super) is_dead: AtomicBool,
    /// Until this instant, none of its messages arrive.
    partitioned_until: Mutex<Instant>,
}

impl World {
    pub(super) fn new(plan: StorePlan, flaw: Flaw) -> Arc<Self> {
        Arc::new(Self {
            start: Instant::now(),
            plan,
            flaw,
            is_faulty: AtomicBool::new(false),
            loses_all_events: AtomicBool::new(false),
            fails_lists: AtomicBool::new(false),
            queue_write_interval: Mutex::new(plan.queue_write_interval),
            violation: Mutex::default(),
            requests: Mutex::default(),
            state: Mutex::default(),
            changes: broadcast::Sender::new(256),
            messages: Mutex::default(),
        })
    }

    pub(super) fn report_violation(&self, violation: String) {
        self.violation.lock().get_or_insert(violation);
    }

    pub(super) fn take_violation(&self) -> Option<String> {
        self.violation.lock().take()
    }

    /// Returns the true time in milliseconds since 1970.
    fn wall_clock_ms(&self) -> i64 {
        START_MS + i64::try_from(self.start.elapsed().as_millis()).unwrap()
    }

    pub(super) fn record_names(&self) -> Vec<RecordName> {
        self.state.lock().records.keys().cloned().collect()
    }

    /// Returns whether the record stands in for a missing heartbeat.
    pub(super) fn is_placeholder(&self, name: &RecordName) -> bool {
        let heartbeat = self
            .get(name)
            .and_then(|stored| HeartbeatRecord::parse(&stored.value).ok());
        matches!(name, RecordName::Heartbeat(_))
            && heartbeat.is_some_and(|heartbeat| heartbeat.is_placeholder())
    }

    fn get(&self, name: &RecordName) -> Option<StoredRecord> {
        let state = self.state.lock();
        let (value, version) = state.records.get(name)?.clone();
        let version = match self.plan.versions {
            VersionScheme::PerRecord => {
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
    pub(super) async fn back_up_and_restore(&self, delay: Duration) {
        let backup = {
            let state = self.state.lock();
            (state.records.clone(), state.floor)
        };

        sleep(delay).await;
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
    pub(super) fn describe_record(&self, key: &Key) -> String {
        let stored = self.get(&RecordName::Lock(key.clone()));
        stored.map_or_else(String::new, |stored| {
            String::from_utf8_lossy(&stored.value).into_owned()
        })
    }

    /// Writes a record, or deletes it if `value` is `None`, provided that the version matches,
    /// and the floor too if the store compares it.
    fn apply(
        &self,
        name: &RecordName,
        value: Option<Vec<u8>>,
        version: Option<&RecordVersion>,
        floor: u64,
    ) -> WriteResult {
        let current = self.get(name);
        let ignores_version = match self.flaw {
            Flaw::WritesAnyVersion => matches!(name, RecordName::Lock(_)),
            Flaw::DeletesAnyVersion => value.is_none(),
            Flaw::StopsAnyVersion => value.as_ref().is_some_and(|value| {
                String::from_utf8_lossy(value).contains(r#""isStopped":true"#)
            }),
            _ => false,
        };
        let is_same_version = current.as_ref().map(|stored| &stored.version) == version;

        let mut state = self.state.lock();
        state.bytes += value.as_ref().map_or(0, Vec::len);
        let is_floor_stale = self.plan.compares_floor && state.floor != floor;
        if !(is_same_version || ignores_version) || is_floor_stale {
            return if chance(50) {
                WriteResult::ConflictWith(current)
            } else {
                WriteResult::Conflict
            };
        }

        if let (Some(old), Some(new), Flaw::None | Flaw::DropsFields) =
            (&current, &value, self.flaw)
            && old.value.ends_with(NEWER_VERSION_SUFFIX)
            && !new.ends_with(NEWER_VERSION_SUFFIX)
        {
            self.report_violation("the field of a newer version was lost".to_owned());
        }

        state.writes += 1;
        state.deletions += u64::from(value.is_none());
        let next_record_version = || {
            let version = current.as_ref().map(|stored| &stored.version.0);
            let number =
                version.and_then(|version| version.rsplit('/').next()?.parse::<u64>().ok());
            number.map_or(0, |number| number + 1)
        };
        let number = match self.plan.versions {
            VersionScheme::Global => state.writes,
            VersionScheme::PerRecord => next_record_version(),
            VersionScheme::ContentHash => {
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
        WriteResult::Applied(written.map_or_else(deleted, |stored| stored.version))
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

        match (self.plan.latency, between(0, 99)) {
            (Latency::Erratic, 0..80) | (Latency::Slow, 0..50) => quick,
            (Latency::Erratic, 80..95) => millis(between(5, 300)),
            (Latency::Erratic, _) => millis(between(300, MAX_DELAY_MS)),
            (Latency::Slow, _) => millis(between(20, 450)),
            (Latency::Steady(round_trip_ms), _) => millis(round_trip_ms * between(45, 55) / 100),
        }
    }
}

impl SimulatedProcess {
    pub(super) fn new(world: &World, number: usize) -> Arc<Self> {
        Arc::new(Self {
            number,
            start: world.start,
            boot_offset_ns: u64::try_from(START_MS + random_skew(60 * 24)).unwrap() * 1_000_000,
            clock_rate: between(99_500, 100_500),
            skew_ms: Mutex::default(),
            frozen_until: Mutex::new(Instant::now()),
            is_dead: AtomicBool::new(false),
            partitioned_until: Mutex::new(Instant::now()),
        })
    }

    /// Creates a process whose wall clock shows the true time.
    pub(super) fn with_correct_clock(world: &World) -> Arc<Self> {
        Arc::new(Self {
            boot_offset_ns: u64::try_from(START_MS).unwrap() * 1_000_000,
            clock_rate: 100_000,
            ..Arc::into_inner(Self::new(world, 1)).unwrap()
        })
    }

    pub(super) fn now(&self) -> BootInstant {
        let elapsed_ns = u64::try_from(self.start.elapsed().as_nanos()).unwrap();
        BootInstant::from_nanos(self.boot_offset_ns + elapsed_ns / 100_000 * self.clock_rate)
    }

    /// Converts an instant on this process's boot clock to true time.
    pub(super) fn to_true_time(&self, at: BootInstant) -> Instant {
        let elapsed_ns =
            at.as_nanos().saturating_sub(self.boot_offset_ns) / self.clock_rate * 100_000;
        self.start + Duration::from_nanos(elapsed_ns)
    }

    pub(super) fn clock(self: &Arc<Self>) -> Clock {
        let process = Arc::clone(self);
        Clock::simulated(move || process.now())
    }

    /// Sets the process's wall clock `skew_ms` ahead of the true time.
    pub(super) fn set_wall_clock_skew(&self, skew_ms: i64) {
        *self.skew_ms.lock() = skew_ms;
    }

    pub(super) fn freeze(&self, duration: Duration) {
        let mut until = self.frozen_until.lock();
        *until = (*until).max(Instant::now() + duration);
    }

    pub(super) fn partition(&self, duration: Duration) {
        *self.partitioned_until.lock() = Instant::now() + duration;
    }

    fn is_partitioned(&self) -> bool {
        *self.partitioned_until.lock() > Instant::now()
    }

    /// Waits while the process is frozen. Never returns if it is dead.
    pub(super) async fn wait_until_running(&self) {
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
