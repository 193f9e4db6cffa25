//! Several Redis servers that serve one policy: a primary that Sentinels name, and the nodes of a Cluster.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use pawl_backends::{
    Scope,
    redis::{Redis, RedisCluster, RedisConfig, SentinelConfig, connection::CredentialsSource},
};
use pawl_e2e::{
    conformance::{Server, Traits},
    server::{
        cluster::RedisClusterSet,
        redis::RedisServer,
        sentinel::{PRIMARY, SentinelSet},
    },
};
use pawl_lock::Backend;

/// No server is replaced: a failover may lose the newest holds, and `redis_faults` tests that.
const NEVER: Duration = Duration::from_hours(1);

/// Servers that sidecars find by the addresses of some of them.
pub(crate) trait Topology: Send + Sync + 'static {
    /// The backend of a new sidecar.
    fn backend(&self, scope: Scope) -> Arc<dyn Backend>;

    /// The servers that store locks.
    fn primaries(&self) -> &[RedisServer];
}

impl Topology for SentinelSet {
    fn backend(&self, scope: Scope) -> Arc<dyn Backend> {
        let mut config = RedisConfig::new("");
        config.sentinel = Some(SentinelConfig {
            primary: PRIMARY.to_owned(),
            nodes: self.nodes(),
            database: 0,
            credentials: CredentialsSource::none(),
        });
        Arc::new(Redis::new(config, scope, rand::random()).expect("it is valid"))
    }

    fn primaries(&self) -> &[RedisServer] {
        std::slice::from_ref(self.first())
    }
}

impl Topology for RedisClusterSet {
    fn backend(&self, scope: Scope) -> Arc<dyn Backend> {
        let config = RedisConfig::new("");
        let backend = RedisCluster::new(config, self.nodes(), scope, rand::random());
        Arc::new(backend.expect("it is valid"))
    }

    fn primaries(&self) -> &[RedisServer] {
        self.primaries()
    }
}

pub(crate) fn behind_sentinels() -> Arc<dyn Server> {
    Arc::new(Fixture(SentinelSet::start(NEVER, None)))
}

pub(crate) fn on_a_cluster() -> Arc<dyn Server> {
    Arc::new(Fixture(RedisClusterSet::start(NEVER)))
}

struct Fixture<T>(T);

impl<T: Topology> Server for Fixture<T> {
    fn connect<'a>(&'a self, scope: &'a Scope) -> BoxFuture<'a, Arc<dyn Backend>> {
        Box::pin(async { self.0.backend(scope.clone()) })
    }

    fn traits(&self) -> Traits {
        Traits {
            holds_expire: true,
            death_seen_within: Duration::ZERO,
            can_pause: true,
            can_restart: true,
            survives_restart: false,
            can_cut: true,
        }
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
            server.start_again();
        }
        Box::pin(async {})
    }

    fn cut(&self) -> BoxFuture<'_, ()> {
        self.0
            .primaries()
            .iter()
            .for_each(RedisServer::kill_clients);
        Box::pin(async {})
    }
}
