//! Servers, configurations and requests for the Redis tests.

use std::{sync::Arc, time::Duration};

use hyper::{Method, StatusCode};
use pawl_backends::{
    Scope,
    redis::{
        RedisBackend, RedisClusterBackend, RedisConfig, SentinelConfig,
        connection::{CredentialsSource, RedisCredentials},
    },
};
use pawl_e2e::{
    harness::{BackendHandle, acquire_request, wait_for},
    http::{GrantedLease, HttpConnection},
    server::{
        redis::{RedisOptions, RedisServer},
        sentinel::{PRIMARY_NAME, SentinelOptions, SentinelSet},
    },
};
use pawl_kit::secrets::Secret;
use pawl_lock::{Namespace, PolicyName, backend::AcquireRequest};
use serde_json::{Value, json};

/// The key that [`attempt`] locks.
pub(super) const KEY: &str = "key/a";

/// The Redis key that stores the head of the lock for [`KEY`]: its last token and its exclusive
/// hold.
pub(super) const HEAD_KEY: &str = "pawl:{faults/redis|key/a}";

/// The Redis key that stores the shared holds, queue entries and tombstones of [`KEY`].
pub(super) const ENTRIES_KEY: &str = "pawl:{faults/redis|key/a}:e";

/// The Redis key that stores the floors of the tests' scope.
pub(super) const FLOORS_KEY: &str = "pawl:{faults/redis|}:f";

/// The Redis key that stores the recovery record of the tests' scope.
pub(super) const RECOVERY_KEY: &str = "pawl:{faults/redis|0}:r";

/// Starts a server with additional lines in its configuration file.
pub(super) fn start_server(directives: &[&str]) -> RedisServer {
    RedisServer::start(RedisOptions {
        directives: directives.iter().map(|line| (*line).to_owned()).collect(),
        ..RedisOptions::default()
    })
}

/// Starts a replica that reaches the primary through `port`, and waits until it is in sync.
pub(super) async fn start_replica(primary: &RedisServer, port: u16) -> RedisServer {
    let replica = RedisServer::start(RedisOptions {
        replica_of: Some(port),
        ..RedisOptions::default()
    });

    let info = |server: &RedisServer| server.run::<String>(&["INFO", "replication"]);
    wait_for("the replica to sync")
        .until(async || {
            info(&replica).contains("master_link_status:up")
                && info(primary).contains("state=online")
        })
        .await;
    replica
}

/// Creates a backend without starting its background task.
pub(super) fn open_backend(config: RedisConfig) -> BackendHandle {
    let backend = RedisBackend::new(config, scope(), rand::random()).unwrap();
    BackendHandle::new(Arc::new(backend)).resending_after(Duration::from_secs(1))
}

/// Like [`open_backend`], for a test that needs a grant right after a restart or a failover.
pub(super) fn open_without_pause(config: RedisConfig) -> BackendHandle {
    open_backend(RedisConfig {
        recovery_pause: false,
        ..config
    })
}

pub(crate) fn open_backend_at(url: impl Into<String>) -> BackendHandle {
    open_backend(RedisConfig::new(url))
}

/// Creates a backend for a Redis Cluster without starting its background task.
pub(super) fn open_cluster_backend(config: RedisConfig, nodes: Vec<String>) -> BackendHandle {
    let backend = RedisClusterBackend::new(config, nodes, scope(), rand::random()).unwrap();
    BackendHandle::new(Arc::new(backend))
}

fn scope() -> Scope {
    let namespace = Namespace::try_new("faults").unwrap();
    Scope::for_policy(&namespace, &PolicyName::try_new("redis").unwrap())
}

/// Returns the configuration that discovers the primary through the Sentinels of `set`.
pub(super) fn sentinel_config(set: &SentinelSet) -> SentinelConfig {
    SentinelConfig {
        primary: PRIMARY_NAME.to_owned(),
        nodes: set.addresses(),
        database: 0,
        credentials: CredentialsSource::none(),
    }
}

/// Starts a primary, two replicas, and Sentinels with their default periods.
pub(super) fn start_production_sentinels() -> SentinelSet {
    SentinelSet::start_with(SentinelOptions {
        down_after: Duration::from_secs(30),
        is_like_production: true,
        ..SentinelOptions::default()
    })
}

/// Returns the spec of a policy that uses the Sentinels of `set`, with default settings.
pub(super) fn sentinel_spec(set: &SentinelSet) -> Value {
    json!({"backend": SentinelSet::backend_at(set.ports())})
}

/// Returns a source of credentials that never change.
pub(super) fn login(username: Option<&'static str>, password: &'static str) -> CredentialsSource {
    CredentialsSource::new(move || {
        Ok(RedisCredentials {
            username: username.map(str::to_owned),
            password: Some(Secret::new(password.to_owned())),
        })
    })
}

/// Returns the rules of the `ACL SETUSER` command in `docs/backends/redis.md` that includes `rule`.
pub(super) fn documented_acl_rules(rule: &str) -> &'static str {
    include_str!("../../../../docs/backends/redis.md")
        .lines()
        .filter_map(|line| line.trim().strip_prefix("ACL SETUSER pawl on >PASSWORD "))
        .find(|rules| rules.contains(rule))
        .expect("docs/backends/redis.md shows the user that Pawl needs")
}

/// Builds an exclusive try-lock for [`KEY`] with a ttl of one minute.
pub(super) fn attempt() -> AcquireRequest {
    acquire_request(KEY)
}

/// Returns whether a sidecar process still has the lease.
pub(super) async fn is_lease_alive(connection: &mut HttpConnection, lease: &GrantedLease) -> bool {
    let path = format!("/v1/leases/{}", lease.id);
    let (status, _) = connection.send(Method::GET, &path, "").await.unwrap();
    status == StatusCode::OK
}
