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

use crate::rule::ValidationRule;
use bucket::BucketSpec;
use etcd::EtcdSpec;
use kubernetes::KubernetesSpec;
use memory::MemorySpec;
use postgres::PostgresSpec;
use redis::{RedisSpec, RedisTopology};
use redlock::RedlockSpec;
use zookeeper::ZookeeperSpec;

/// Where the locks are stored. Exactly one field must be set.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct BackendSpec {
    /// One Redis or Valkey deployment. Class `BestEffort`: a failover can lose a lock, so it is
    /// safe only if the protected resource checks fencing tokens.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redis: Option<RedisSpec>,
    /// An odd number of independent Redis servers that grant locks by majority. Class `BestEffort`:
    /// it is safe only if the protected resource checks fencing tokens. Requires `acquire.order` to
    /// be Any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redlock: Option<RedlockSpec>,
    /// A `PostgreSQL` database. Class Safe.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub postgres: Option<PostgresSpec>,
    /// etcd 3.4 or newer. Class Safe. Requires a `lease.ttl` of at least 1s, because each renewal
    /// waits until a majority of the members has written it to disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etcd: Option<EtcdSpec>,
    /// `ZooKeeper` 3.5 or newer. Class Safe. Requires a `lease.ttl` of at least 1s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zookeeper: Option<ZookeeperSpec>,
    /// Lease objects (coordination.k8s.io/v1) in the policy's namespace, so no additional server is
    /// needed. Class Safe. Suited to coarse-grained locks: it requires a `lease.ttl` of at least
    /// 5s, so that renewals do not overload the API server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kubernetes: Option<KubernetesSpec>,
    /// A bucket in S3, Google Cloud Storage or Azure, so there is no server to run. Class Safe,
    /// except on MinIO. Suited to coarse-grained locks: it requires a `lease.ttl` of at least 5s,
    /// and waiters poll.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bucket: Option<BucketSpec>,
    /// Each sidecar's own memory, for development and tests. Class Local: a lock excludes only
    /// other callers of the same sidecar.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<MemorySpec>,
}

/// The backend that a [`BackendSpec`] selects, with its settings.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum SelectedBackend<'a> {
    /// One Redis or Valkey deployment.
    Redis(&'a RedisSpec),
    /// Several independent Redis servers.
    Redlock(&'a RedlockSpec),
    /// A `PostgreSQL` database.
    Postgres(&'a PostgresSpec),
    /// An etcd cluster.
    Etcd(&'a EtcdSpec),
    /// A `ZooKeeper` ensemble.
    Zookeeper(&'a ZookeeperSpec),
    /// Kubernetes Lease objects.
    Kubernetes(&'a KubernetesSpec),
    /// An object storage bucket.
    Bucket(&'a BucketSpec),
    /// The sidecar's memory.
    Memory(&'a MemorySpec),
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

impl SelectedBackend<'_> {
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

/// Describes the backend and its servers for messages, as in `redis at redis://cache:6379`. The
/// addresses of a valid policy contain no password.
impl fmt::Display for SelectedBackend<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses = match self {
            Self::Redis(redis) => match redis.topology() {
                Some(RedisTopology::Standalone(url)) => url.to_owned(),
                Some(RedisTopology::Sentinel(sentinel)) => format!(
                    "the primary {} of the Sentinels {}",
                    sentinel.master_name,
                    sentinel.nodes.join(",")
                ),
                Some(RedisTopology::Cluster(cluster)) => cluster.nodes.join(","),
                None => return f.write_str("redis"),
            },
            Self::Redlock(redlock) => {
                let urls: Vec<_> = redlock.nodes.iter().map(|node| &*node.url).collect();
                urls.join(",")
            }
            Self::Postgres(postgres) => postgres.url.clone(),
            Self::Etcd(etcd) => etcd.endpoints.join(","),
            Self::Zookeeper(zookeeper) => zookeeper.servers.join(",") + &zookeeper.chroot,
            Self::Bucket(bucket) => {
                write!(f, "the bucket {}", bucket.url)?;
                let mut endpoint = bucket.endpoint.iter();
                return endpoint.try_for_each(|endpoint| write!(f, " at {endpoint}"));
            }
            Self::Kubernetes(_) => return f.write_str("the Kubernetes API server"),
            Self::Memory(_) => return f.write_str("the sidecar's memory"),
        };

        write!(f, "{} at {addresses}", self.kind())
    }
}

impl BackendSpec {
    /// Returns the selected backend, or `None` unless exactly one is set. Always `Some` for a
    /// policy that [`crate::validate`] or the API server has accepted.
    pub fn selected(&self) -> Option<SelectedBackend<'_>> {
        let mut backends = self.configured_backends();
        let first = backends.next();
        if backends.next().is_some() {
            None
        } else {
            first
        }
    }

    /// Returns every backend whose field is set.
    fn configured_backends(&self) -> impl Iterator<Item = SelectedBackend<'_>> {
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
            redis.as_ref().map(SelectedBackend::Redis),
            redlock.as_ref().map(SelectedBackend::Redlock),
            postgres.as_ref().map(SelectedBackend::Postgres),
            etcd.as_ref().map(SelectedBackend::Etcd),
            zookeeper.as_ref().map(SelectedBackend::Zookeeper),
            kubernetes.as_ref().map(SelectedBackend::Kubernetes),
            bucket.as_ref().map(SelectedBackend::Bucket),
            memory.as_ref().map(SelectedBackend::Memory),
        ]
        .into_iter()
        .flatten()
    }
}

pub(crate) fn rules() -> Vec<ValidationRule> {
    vec![ValidationRule::exactly_one_of(
        BackendKind::ALL.map(BackendKind::as_str),
    )]
}
