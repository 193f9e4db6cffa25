//! Deployments in which several Redis servers serve one policy: Sentinel and Cluster.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use pawl_backends::{
    Participant, Scope,
    redis::{
        RedisBackend, RedisClusterBackend, RedisConfig, SentinelConfig,
        connection::CredentialsSource,
    },
};
use pawl_e2e::{
    conformance::{ServerCapabilities, TestServer},
    server::{
        redis::RedisServer,
        redis_cluster::RedisClusterSet,
        sentinel::{PRIMARY_NAME, SentinelSet},
    },
};
use pawl_lock::Backend;

use super::PauseSwitch;

/// A failure detection timeout that no case reaches. A failover may lose the newest holds, so it
/// has its own tests in `sentinel.rs` and `cluster.rs`.
const FAILOVER_TIMEOUT: Duration = Duration::from_hours(1);

/// A set of servers that a sidecar discovers from a few seed addresses.
pub(crate) trait Topology: Send + Sync + 'static {
    /// Creates the backend of a new sidecar.
    fn backend(&self, config: RedisConfig, scope: Scope) -> Arc<dyn Backend>;

    /// Returns the servers that store locks.
    fn primaries(&self) -> &[RedisServer];
}

impl Topology for SentinelSet {
    fn backend(&self, mut config: RedisConfig, scope: Scope) -> Arc<dyn Backend> {
        config.sentinel = Some(SentinelConfig {
            primary: PRIMARY_NAME.to_owned(),
            nodes: self.addresses(),
            database: 0,
            credentials: CredentialsSource::none(),
        });
        Arc::new(RedisBackend::new(config, scope, rand::random()).expect("a valid configuration"))
    }

    fn primaries(&self) -> &[RedisServer] {
        std::slice::from_ref(self.initial_primary())
    }
}

impl Topology for RedisClusterSet {
    fn backend(&self, config: RedisConfig, scope: Scope) -> Arc<dyn Backend> {
        let backend = RedisClusterBackend::new(config, self.addresses(), scope, rand::random());
        Arc::new(backend.expect("a valid configuration"))
    }

    fn primaries(&self) -> &[RedisServer] {
        self.primaries()
    }
}

pub(crate) fn behind_sentinels() -> Arc<dyn TestServer> {
    let set = SentinelSet::start(FAILOVER_TIMEOUT, None);
    Arc::new(TopologyFixture(set, PauseSwitch::default()))
}

pub(crate) fn on_a_cluster() -> Arc<dyn TestServer> {
    let set = RedisClusterSet::start(FAILOVER_TIMEOUT);
    Arc::new(TopologyFixture(set, PauseSwitch::default()))
}

struct TopologyFixture<T>(T, PauseSwitch);

impl<T: Topology> TestServer for TopologyFixture<T> {
    fn connect<'a>(
        &'a self,
        scope: &'a Scope,
        participant: Participant,
    ) -> BoxFuture<'a, Arc<dyn Backend>> {
        Box::pin(async {
            self.0.backend(
                RedisConfig {
                    participant,
                    ..self.1.config("")
                },
                scope.clone(),
            )
        })
    }

    fn capabilities(&self) -> ServerCapabilities {
        ServerCapabilities {
            holds_expire: true,
            max_expiry_delay: Duration::ZERO,
            can_pause: true,
            can_restart: true,
            survives_restart: false,
            can_cut_connections: true,
        }
    }

    fn prepare_for_faults(&self) {
        self.1.turn_off();
    }

    fn pause(&self) {
        self.0.primaries().iter().for_each(RedisServer::pause);
    }

    fn resume(&self) {
        self.0.primaries().iter().for_each(RedisServer::resume);
    }

    fn restart(&self) -> BoxFuture<'_, ()> {
        for server in self.0.primaries() {
            server.kill();
            server.restart();
        }
        Box::pin(async {})
    }

    fn cut_connections(&self) -> BoxFuture<'_, ()> {
        self.0
            .primaries()
            .iter()
            .for_each(RedisServer::kill_clients);
        Box::pin(async {})
    }
}
