//! The properties of each kind of backend.
//!
//! This is their only source: the backends, the bounds of a `LockPolicy` and the tables in `docs/backends.md` and
//! `docs/guarantees.md` follow from it.

use std::{fmt, time::Duration};

use crate::time::Ttl;

/// The properties of a backend.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BackendProfile {
    /// Its name in policies, metrics and documents: `redis`, `redlock`, `postgres`, …
    pub name: &'static str,
    /// The exclusion that it promises.
    pub class: SafetyClass,
    /// Whether it keeps a queue for all sidecars, which [`Order::Fifo`](crate::lease::Order::Fifo) needs.
    pub has_queue: bool,
    /// The shortest ttl that it supports.
    pub min_ttl: Ttl,
    /// How often a slot asks again for its place in the queue. An event of the backend makes a waiter faster than that, so this
    /// matters only if an event was lost. The slot adds jitter.
    pub poll_interval: Duration,
    /// When the hold of a sidecar that died ends.
    pub expiry: ExpiryMode,
    /// Whether a sidecar may keep a hold for a while without a lease. The backend shows that to others.
    pub supports_retention: bool,
    /// The round trips of an acquire of a free key and of its release, by a sidecar that used the key before. Tests of each
    /// backend count them.
    pub round_trips: usize,
    /// The events that can give one key to two holders, as the end of "unless …".
    pub exception: &'static str,
}

/// The exclusion that a backend promises.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum SafetyClass {
    /// At most one owner believes that it holds the key, whatever fails.
    Safe,
    /// The same, unless the server loses data or its clock jumps; safe with fencing at the resource.
    BestEffort,
    /// Exclusion within one sidecar only.
    Local,
}

/// When the hold of a sidecar that died ends.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ExpiryMode {
    /// At the end of its ttl, by the server's clock.
    Ttl,
    /// When another sidecar has seen it unchanged for its ttl, because the server does not count the time.
    Observed,
}

/// Keeps the wait after a lost event short, and costs one call a second for each key that a sidecar waits for.
const POLL: Duration = Duration::from_secs(1);

impl BackendProfile {
    /// One Redis, or one that Sentinels or a Redis Cluster lead to.
    pub const REDIS: Self = Self {
        name: "redis",
        class: SafetyClass::BestEffort,
        has_queue: true,
        min_ttl: Ttl::MIN,
        poll_interval: POLL,
        expiry: ExpiryMode::Ttl,
        supports_retention: true,
        round_trips: 2,
        exception: "the server loses its data, or its clock jumps",
    };
    /// The same, with the primary that Sentinels name.
    pub const REDIS_SENTINEL: Self = Self {
        exception: "a failover loses the newest locks, or a clock jumps",
        ..Self::REDIS
    };
    /// The same, in a Redis Cluster.
    pub const REDIS_CLUSTER: Self = Self::REDIS_SENTINEL;
    /// Several independent Redis servers. They have no common order of requests, so there is no queue.
    pub const REDLOCK: Self = Self {
        name: "redlock",
        has_queue: false,
        exception: "nodes lose their data, or a clock jumps ahead",
        ..Self::REDIS
    };
    /// `PostgreSQL`, in both modes.
    pub const POSTGRES: Self = Self {
        name: "postgres",
        class: SafetyClass::Safe,
        exception: "its clock is stepped ahead, or a former primary is not shut off",
        ..Self::REDIS
    };
    /// etcd. Each renewal waits for the disks of a majority.
    pub const ETCD: Self = Self {
        name: "etcd",
        min_ttl: Ttl::nearest(Duration::from_secs(1)),
        exception: "its keys are edited or deleted, or a restore is not detected",
        expiry: ExpiryMode::Observed,
        ..Self::POSTGRES
    };
    /// `ZooKeeper`. Each renewal waits for the disks of a majority.
    pub const ZOOKEEPER: Self = Self {
        name: "zookeeper",
        exception: "its nodes are edited or deleted, or a backup is restored",
        ..Self::ETCD
    };
    /// Kubernetes Leases. Each renewal is a write to the API server, and so is each attempt of a waiter.
    pub const KUBERNETES: Self = Self {
        name: "kubernetes",
        min_ttl: Ttl::nearest(Duration::from_secs(5)),
        poll_interval: Duration::from_secs(5),
        expiry: ExpiryMode::Observed,
        supports_retention: false,
        exception: "its Lease is edited or deleted, or a backup is restored",
        ..Self::POSTGRES
    };
    /// A bucket of S3, Google Cloud Storage or Azure. It notifies no holder of a waiter, so no hold is kept idle.
    pub const BUCKET: Self = Self {
        name: "bucket",
        poll_interval: POLL,
        exception: "its objects are edited, deleted or restored",
        ..Self::KUBERNETES
    };
    /// The memory of one sidecar.
    pub const MEMORY: Self = Self {
        name: "memory",
        class: SafetyClass::Local,
        round_trips: 0,
        exception: "its callers use different sidecars",
        ..Self::REDIS
    };
}

impl SafetyClass {
    /// Its name in documents and reports.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Safe => "Safe",
            Self::BestEffort => "BestEffort",
            Self::Local => "Local",
        }
    }
}

impl fmt::Display for SafetyClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Display for ExpiryMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ttl => "after the ttl",
            Self::Observed => "after another pod has waited a ttl",
        })
    }
}
