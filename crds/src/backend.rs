//! `spec.backend`: where the locks are stored.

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

/// Where the locks are stored. Exactly one field must be set.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Backend {
    /// One Redis or Valkey deployment. Class `BestEffort`: a failover can lose a lock, so it is
    /// safe only if the protected resource checks fencing tokens.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redis: Option<Redis>,
    /// An odd number of independent Redis servers that grant locks by majority. Class `BestEffort`:
    /// it is safe only if the protected resource checks fencing tokens. Requires `acquire.order` to
    /// be Any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redlock: Option<Redlock>,
    /// A `PostgreSQL` database. Class Safe.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub postgres: Option<Postgres>,
    /// etcd 3.4 or newer. Class Safe. Requires a `lease.ttl` of at least 1s, because each renewal
    /// waits until a majority of the members has written it to disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etcd: Option<Etcd>,
    /// `ZooKeeper` 3.5 or newer. Class Safe. Requires a `lease.ttl` of at least 1s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zookeeper: Option<Zookeeper>,
    /// Lease objects (coordination.k8s.io/v1) in the policy's namespace, so no additional server is
    /// needed. Class Safe. Suited to coarse-grained locks: it requires a `lease.ttl` of at least
    /// 5s, so that renewals do not overload the API server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kubernetes: Option<Kubernetes>,
    /// A bucket in S3, Google Cloud Storage or Azure, so there is no server to run. Class Safe.
    /// Suited to coarse-grained locks: it requires a `lease.ttl` of at least 5s, and waiters poll.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bucket: Option<Bucket>,
    /// Each sidecar's own memory, for development and tests. Class Local: a lock excludes only
    /// other callers of the same sidecar.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<Memory>,
}

/// The backend that a [`BackendSpec`] selects, with its settings.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Chosen<'a> {
    /// One Redis or Valkey deployment.
    Redis(&'a Redis),
    /// Several independent Redis servers.
    Redlock(&'a Redlock),
    /// A `PostgreSQL` database.
    Postgres(&'a Postgres),
    /// An etcd cluster.
    Etcd(&'a Etcd),
    /// A `ZooKeeper` ensemble.
    Zookeeper(&'a Zookeeper),
    /// Kubernetes Lease objects.
    Kubernetes(&'a Kubernetes),
    /// An object storage bucket.
    Bucket(&'a Bucket),
    /// The sidecar's memory.
    Memory(&'a Memory),
}

/// The kind of a backend, without its settings.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum BackendKind {
    /// One Redis or Valkey deployment.
    Redis,
    /// Several independent Redis servers.
    Redlock,
    /// A `PostgreSQL` database.
    Postgres,
    /// An etcd cluster.
    Etcd,
    /// A `ZooKeeper` ensemble.
    Zookeeper,
    /// Kubernetes Lease objects.
    Kubernetes,
    /// An object storage bucket.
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

    /// Returns the backend's static properties, such as its safety class and minimum ttl.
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

    /// Returns the name of the backend's field in a policy, which is also the value of the
    /// `backend` metric label.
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
    /// Returns the kind of the backend, without its settings.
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
    /// Returns the selected backend, or `None` unless exactly one is set. Always `Some` for a
    /// policy that [`crate::validate`] or the API server has accepted.
    pub fn chosen(&self) -> Option<Chosen<'_>> {
        let mut backends = self.set();
        let first = backends.next();
        if backends.next().is_some() {
            None
        } else {
            first
        }
    }

    /// Returns every backend whose field is set.
    fn set(&self) -> impl Iterator<Item = Chosen<'_>> {
        // Destructure, so that this fails to compile if a new backend is forgotten.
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
