//! The random choices that define a world, and the flaws that the worlds must detect.

use std::time::Duration;

use pawl_lock::slot::SlotConfig;

use super::{
    random_slot_config,
    world::{between, chance, millis, pick},
};

/// Everything that is fixed before a world starts.
#[derive(Clone, Debug)]
pub(super) struct WorldPlan {
    pub(super) store: StorePlan,
    pub(super) workload: Workload,
    pub(super) config: SlotConfig,
    /// The faults to choose from. One that is listed twice is twice as likely.
    pub(super) faults: Vec<Fault>,
    /// The longest time between two faults, in milliseconds.
    pub(super) max_fault_gap_ms: u64,
    pub(super) course: Course,
    /// Whether all sidecars are killed at the end, whatever they hold.
    pub(super) ends_in_crash: bool,
}

/// The properties of the store and its network.
#[derive(Clone, Copy, Debug)]
pub(super) struct StorePlan {
    pub(super) versions: VersionScheme,
    pub(super) latency: Latency,
    /// Whether writes compare the floor, as on etcd. Otherwise it is cached, as on Kubernetes.
    pub(super) compares_floor: bool,
    /// Whether there are watches. A store without them also has costly writes, like a bucket.
    pub(super) has_watches: bool,
    /// Whether sidecars measure the server's clock, while their own are wrong by up to 60 days.
    /// Otherwise each uses a clock of its own, which stands for an estimate that has gone wrong.
    pub(super) has_server_clock: bool,
    pub(super) queue_write_interval: Duration,
    pub(super) unused_after: Duration,
    pub(super) page_size: usize,
}

/// How the applications behave.
#[derive(Clone, Copy, Debug)]
pub(super) struct Workload {
    pub(super) key_count: usize,
    /// The usual ttl and a longer one, in milliseconds.
    pub(super) ttls_ms: [u64; 2],
    /// The longest time between two leases of an application, in milliseconds.
    pub(super) max_think_ms: u64,
    /// The share of leases that are used for up to three ttls instead of a moment.
    pub(super) long_lease_percent: u64,
    pub(super) try_lock_percent: u64,
}

/// What happens to a world over time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Course {
    /// One round of work.
    Plain,
    /// One round, during which a backup is restored.
    Restore,
    /// One round, in which no sidecar lives for longer than 20 s, and most for 3 s at most.
    Jobs,
    /// Several rounds. Between them the sidecars disconnect, and are idle for up to two days.
    Long,
}

/// How the store assigns versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum VersionScheme {
    /// One counter for all records, as in etcd.
    Global,
    /// One counter per record. It restarts after a deletion, so each write also compares the total
    /// number of deletions.
    PerRecord,
    /// A hash of the content, like the `ETag`s of S3.
    ContentHash,
}

/// How long messages take while faults are injected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Latency {
    /// Most messages are quick, and a few take seconds.
    Erratic,
    /// Half of the messages are slow, and watches lose most changes.
    Slow,
    /// Every round trip takes about this many milliseconds.
    Steady(u64),
}

/// Something that happens to a sidecar or to the store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fault {
    Partition,
    Freeze,
    Kill,
    /// The sidecar's wall clock jumps, in a world without a server clock.
    SkewClock,
    /// Other keys push the sidecar's records out of its cache, and perhaps its observations too.
    Evict,
    DeleteHeartbeats,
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
    /// A token from a new record is not verified against the current floor.
    TrustsCachedFloor,
    /// A claim counts as unchanged from before it was first seen.
    OverestimatesAge,
    /// A record is deleted although it was written since the sweep read it.
    DeletesAnyVersion,
    /// A heartbeat is stopped before its ttl has passed.
    StopsEarly,
    /// A heartbeat is stopped although it has beaten since it was read.
    StopsAnyVersion,
    /// A record is written without the fields of a newer version.
    DropsFields,
    /// A missing heartbeat counts as stopped.
    TrustsMissingHeartbeat,
    /// Records are stamped and swept by each sidecar's own wall clock.
    IgnoresServerClock,
    /// Both of the last two, in a world in which only sweeps delete heartbeats.
    SweepsLiveHeartbeats,
    /// A waiter's hold lasts only as long as its queue entry.
    HandsOver,
    /// The observations of a record are evicted with its cached copy.
    EvictsObservations,
}

impl WorldPlan {
    pub(super) fn random() -> Self {
        use Fault::{DeleteHeartbeats, Evict, Freeze, Kill, Partition, SkewClock};

        let course = match between(0, 99) {
            0..8 => Course::Long,
            8..25 => Course::Jobs,
            25..45 => Course::Restore,
            _ => Course::Plain,
        };
        let config = random_slot_config();
        // A call takes one to four round trips, so some of these let only the simplest calls pass.
        let timeout_ms = u64::try_from(config.call_timeout.as_millis()).unwrap();
        let steady = Latency::Steady(timeout_ms * 95 / 100 / between(1, 4));
        let latency = pick(&[Latency::Erratic, Latency::Erratic, Latency::Slow, steady]);

        let mut workload = pick(&[Workload::BUSY, Workload::CONTENDED, Workload::SPARSE]);
        if course != Course::Restore && chance(25) {
            workload.ttls_ms = [2_000, 6_000];
        }

        let store = StorePlan {
            versions: pick(&[
                VersionScheme::Global,
                VersionScheme::PerRecord,
                VersionScheme::ContentHash,
            ]),
            latency,
            compares_floor: chance(50),
            has_watches: chance(65),
            has_server_clock: chance(40),
            queue_write_interval: millis(pick(&[0, 250])),
            // Busy keys are rarely unused, so frequent sweeps would only slow the simulation down.
            unused_after: millis(if workload.key_count > 2 { 600 } else { 3_000 }),
            page_size: pick(&[4, 100]),
        };

        Self {
            store,
            workload,
            config,
            faults: vec![
                Partition,
                Partition,
                Freeze,
                Freeze,
                Freeze,
                SkewClock,
                SkewClock,
                Evict,
                Kill,
                DeleteHeartbeats,
            ],
            max_fault_gap_ms: 2_500,
            course,
            ends_in_crash: chance(40),
        }
    }

    /// Changes the plan so that it is likely to expose `flaw`.
    pub(super) fn aim_at(&mut self, flaw: Flaw) {
        use Fault::{DeleteHeartbeats, Evict, Freeze, Kill, Partition, SkewClock};

        self.course = Course::Plain;
        match flaw {
            Flaw::None | Flaw::WritesAnyVersion | Flaw::DropsFields => {}
            Flaw::TrustsWallClocks => self.aim_at_takeovers(&[SkewClock]),
            Flaw::OverestimatesAge | Flaw::StopsEarly => {
                self.aim_at_takeovers(&[Partition]);
                // A waiter must poll right when the claim seems to expire.
                self.workload.ttls_ms = [1_000, 1_001];
                self.workload.try_lock_percent = 0;
                self.workload.max_think_ms = 300;
                self.max_fault_gap_ms = 5_000;
            }
            Flaw::StopsAnyVersion => self.aim_at_takeovers(&[Freeze]),
            Flaw::TrustsMissingHeartbeat => self.aim_at_takeovers(&[DeleteHeartbeats]),
            Flaw::SweepsLiveHeartbeats => {
                self.aim_at_takeovers(&[Evict]);
                self.store.has_server_clock = true;
                // A heartbeat must last long enough for its claims to grow old.
                self.store.unused_after = millis(6_000);
            }
            Flaw::ForgetsFloor | Flaw::TrustsCachedFloor => self.aim_at_deletions(),
            Flaw::DeletesAnyVersion => {
                self.aim_at_deletions();
                self.store.latency = Latency::Steady(100);
            }
            Flaw::IgnoresServerClock => {
                self.aim_at_takeovers(&[Kill]);
                self.store.has_server_clock = true;
            }
            Flaw::HandsOver => self.workload.ttls_ms = [2_000, 6_000],
            Flaw::EvictsObservations => {
                self.aim_at_takeovers(&[Freeze]);
                self.ends_in_crash = true;
            }
        }

        if flaw == Flaw::TrustsCachedFloor {
            self.store.compares_floor = false;
        }
    }

    /// Plans long leases of one key, which the other sidecars poll.
    fn aim_at_takeovers(&mut self, faults: &[Fault]) {
        self.workload = Workload {
            max_think_ms: 2_000,
            long_lease_percent: 100,
            try_lock_percent: 70,
            ..Workload::CONTENDED
        };
        self.config.lock_delay = Duration::ZERO;
        self.store.latency = Latency::Steady(10);
        self.store.has_watches = false;
        self.store.has_server_clock = false;
        self.store.unused_after = millis(600);
        self.faults = faults.to_vec();
        self.max_fault_gap_ms = 1_500;
    }

    /// Plans keys that are often unused, and clocks that make them look older.
    fn aim_at_deletions(&mut self) {
        self.workload = Workload::SPARSE;
        self.store.latency = Latency::Steady(10);
        self.store.has_server_clock = false;
        self.store.unused_after = millis(600);
        self.faults = vec![Fault::SkewClock];
    }
}

impl StorePlan {
    /// A quick store like etcd, whose sidecars have correct clocks.
    pub(super) const PLAIN: Self = Self {
        versions: VersionScheme::Global,
        latency: Latency::Erratic,
        compares_floor: true,
        has_watches: true,
        has_server_clock: false,
        queue_write_interval: crate::cas::store::DEFAULT_QUEUE_WRITE_INTERVAL,
        unused_after: Duration::from_hours(1),
        page_size: 100,
    };

    /// The same, but like a bucket.
    pub(super) const BUCKET: Self = Self {
        versions: VersionScheme::ContentHash,
        compares_floor: false,
        has_watches: false,
        queue_write_interval: crate::cas::store::bucket::QUEUE_WRITE_INTERVAL,
        ..Self::PLAIN
    };
}

impl Workload {
    /// Many short leases.
    const BUSY: Self = Self {
        key_count: 2,
        ttls_ms: [1_000, 2_000],
        max_think_ms: 300,
        long_lease_percent: 30,
        try_lock_percent: 25,
    };

    /// Long leases with many waiters, which target the moment when a hold ends.
    const CONTENDED: Self = Self {
        key_count: 1,
        long_lease_percent: 80,
        ..Self::BUSY
    };

    /// Keys that are unused for long enough to be deleted.
    const SPARSE: Self = Self {
        key_count: 4,
        max_think_ms: 4_000,
        long_lease_percent: 20,
        ..Self::BUSY
    };

    /// Returns the time after which a lease ends even if its application forgets it.
    pub(super) const fn max_hold(&self) -> Duration {
        millis(self.ttls_ms[0] * 5)
    }

    pub(super) const fn longest_ttl(&self) -> Duration {
        millis(self.ttls_ms[1])
    }
}

impl Flaw {
    pub(super) const ALL: [Self; 14] = [
        Self::TrustsWallClocks,
        Self::WritesAnyVersion,
        Self::ForgetsFloor,
        Self::TrustsCachedFloor,
        Self::OverestimatesAge,
        Self::DeletesAnyVersion,
        Self::StopsEarly,
        Self::StopsAnyVersion,
        Self::DropsFields,
        Self::TrustsMissingHeartbeat,
        Self::IgnoresServerClock,
        Self::SweepsLiveHeartbeats,
        Self::HandsOver,
        Self::EvictsObservations,
    ];

    pub(super) const fn trusts_missing_heartbeat(self) -> bool {
        matches!(
            self,
            Self::TrustsMissingHeartbeat | Self::SweepsLiveHeartbeats
        )
    }

    pub(super) const fn ignores_server_clock(self) -> bool {
        matches!(self, Self::IgnoresServerClock | Self::SweepsLiveHeartbeats)
    }
}
