//! `spec.backend`: where the locks are kept. Exactly one is set.

pub(crate) mod bucket;
pub(crate) mod etcd;
pub(crate) mod kubernetes;
pub(crate) mod memory;
pub(crate) mod postgres;
pub(crate) mod redis;
pub(crate) mod redlock;
pub(crate) mod zookeeper;

use std::fmt;

use pawl_lock::profile::BackendProfile;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::rule::Rule;
use bucket::Bucket;
use etcd::Etcd;
use kubernetes::Kubernetes;
use memory::Memory;
use postgres::Postgres;
use redis::Redis;
use redlock::Redlock;
use zookeeper::Zookeeper;

/// Where the locks are kept. Exactly one field is set.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Backend {
    /// One Redis or Valkey. Class `BestEffort`: a failover can forget a lock; safe with fencing at the resource.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redis: Option<Redis>,
    /// An odd number of independent Redis servers that decide by majority. Class `BestEffort`: safe with fencing at the
    /// resource. Needs acquire.order Any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redlock: Option<Redlock>,
    /// `PostgreSQL`. Class Safe.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub postgres: Option<Postgres>,
    /// etcd 3.4 or newer. Class Safe. Needs lease.ttl of 1s or more, since each renewal waits for a majority's disks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etcd: Option<Etcd>,
    /// `ZooKeeper` 3.5 or newer. Class Safe. Needs lease.ttl of 1s or more.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zookeeper: Option<Zookeeper>,
    /// Leases (coordination.k8s.io/v1) in the policy's namespace; no other server is needed. Class Safe, for coarse locks:
    /// needs lease.ttl of 5s or more, so that renewals do not load the API server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kubernetes: Option<Kubernetes>,
    /// A bucket of S3, Google Cloud Storage or Azure; there is no server to run. Class Safe, for coarse locks: needs lease.ttl of 5s
    /// or more, and waiters poll.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bucket: Option<Bucket>,
    /// The memory of each sidecar. Class Local: it excludes only callers of the same sidecar; for development and tests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<Memory>,
}

/// The backend that is set.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Chosen<'a> {
    /// One Redis.
    Redis(&'a Redis),
    /// Several independent ones.
    Redlock(&'a Redlock),
    /// `PostgreSQL`.
    Postgres(&'a Postgres),
    /// etcd.
    Etcd(&'a Etcd),
    /// `ZooKeeper`.
    Zookeeper(&'a Zookeeper),
    /// Kubernetes Leases.
    Kubernetes(&'a Kubernetes),
    /// A bucket.
    Bucket(&'a Bucket),
    /// The sidecar's memory.
    Memory(&'a Memory),
}

/// Which backend it is, without its fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum BackendKind {
    /// One Redis.
    Redis,
    /// Several independent ones.
    Redlock,
    /// `PostgreSQL`.
    Postgres,
    /// etcd.
    Etcd,
    /// `ZooKeeper`.
    Zookeeper,
    /// Kubernetes Leases.
    Kubernetes,
    /// A bucket.
    Bucket,
    /// The sidecar's memory.
    Memory,
}

impl BackendKind {
    pub(crate) const ALL: [Self; 8] = [
        Self::Redis,
        Self::Redlock,
        Self::Postgres,
        Self::Etcd,
        Self::Zookeeper,
        Self::Kubernetes,
        Self::Bucket,
        Self::Memory,
    ];

    /// Its properties.
    pub const fn profile(self) -> BackendProfile {
        match self {
            Self::Redis => BackendProfile::REDIS,
            Self::Redlock => BackendProfile::REDLOCK,
            Self::Postgres => BackendProfile::POSTGRES,
            Self::Etcd => BackendProfile::ETCD,
            Self::Zookeeper => BackendProfile::ZOOKEEPER,
            Self::Kubernetes => BackendProfile::KUBERNETES,
            Self::Bucket => BackendProfile::BUCKET,
            Self::Memory => BackendProfile::MEMORY,
        }
    }

    /// The field's name in a policy; also the value of the metric label `backend`.
    pub const fn as_str(self) -> &'static str {
        self.profile().name
    }
}

impl fmt::Display for BackendKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Chosen<'_> {
    /// Without the fields.
    pub const fn kind(self) -> BackendKind {
        match self {
            Self::Redis(_) => BackendKind::Redis,
            Self::Redlock(_) => BackendKind::Redlock,
            Self::Postgres(_) => BackendKind::Postgres,
            Self::Etcd(_) => BackendKind::Etcd,
            Self::Zookeeper(_) => BackendKind::Zookeeper,
            Self::Kubernetes(_) => BackendKind::Kubernetes,
            Self::Bucket(_) => BackendKind::Bucket,
            Self::Memory(_) => BackendKind::Memory,
        }
    }
}

impl Backend {
    /// The backend that is set. Always `Some` in a policy that [`crate::validate`] or the API server let through;
    /// `None` when none or several are set.
    pub fn chosen(&self) -> Option<Chosen<'_>> {
        let mut set = self.set();
        let first = set.next();
        if set.next().is_some() { None } else { first }
    }

    /// All that are set; destructured so that a new one is not forgotten.
    fn set(&self) -> impl Iterator<Item = Chosen<'_>> {
        let Self {
            redis,
            redlock,
            postgres,
            etcd,
            zookeeper,
            kubernetes,
            bucket,
            memory,
        } = self;
        [
            redis.as_ref().map(Chosen::Redis),
            redlock.as_ref().map(Chosen::Redlock),
            postgres.as_ref().map(Chosen::Postgres),
            etcd.as_ref().map(Chosen::Etcd),
            zookeeper.as_ref().map(Chosen::Zookeeper),
            kubernetes.as_ref().map(Chosen::Kubernetes),
            bucket.as_ref().map(Chosen::Bucket),
            memory.as_ref().map(Chosen::Memory),
        ]
        .into_iter()
        .flatten()
    }
}

pub(crate) fn rules() -> Vec<Rule> {
    vec![Rule::one_of(BackendKind::ALL.map(BackendKind::as_str))]
}
