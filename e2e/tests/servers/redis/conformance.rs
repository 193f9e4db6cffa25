//! Runs the conformance suite on the backend `redis`. All cases run on servers without persistence,
//! and the restart cases also run with an append-only file.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use pawl_backends::{
    Participant, Scope,
    redis::{RedisBackend, RedisConfig},
};
use pawl_e2e::{
    conformance::{ServerCapabilities, TestServer},
    server::redis::{RedisOptions, RedisServer},
};
use pawl_lock::Backend;

mod topologies;

/// Keeps the recovery pause on, except in the cases with faults. Those would wait a minute after
/// each restart, and `recovery.rs` tests that pause.
#[derive(Default)]
struct PauseSwitch {
    is_off: AtomicBool,
}

impl PauseSwitch {
    fn turn_off(&self) {
        self.is_off.store(true, Ordering::Relaxed);
    }

    fn config(&self, url: &str) -> RedisConfig {
        RedisConfig {
            recovery_pause: !self.is_off.load(Ordering::Relaxed),
            ..RedisConfig::new(url)
        }
    }
}

struct RedisFixture {
    server: RedisServer,
    pause: PauseSwitch,
    appendonly: bool,
}

fn start() -> Arc<dyn TestServer> {
    let appendonly = false;
    start_fixture(appendonly)
}

fn start_fixture(appendonly: bool) -> Arc<dyn TestServer> {
    let server = RedisServer::start(RedisOptions {
        appendonly,
        ..RedisOptions::default()
    });
    Arc::new(RedisFixture {
        server,
        pause: PauseSwitch::default(),
        appendonly,
    })
}

impl TestServer for RedisFixture {
    fn connect<'a>(
        &'a self,
        scope: &'a Scope,
        participant: Participant,
    ) -> BoxFuture<'a, Arc<dyn Backend>> {
        let config = RedisConfig {
            participant,
            ..self.pause.config(&self.server.url())
        };
        let backend =
            RedisBackend::new(config, scope.clone(), rand::random()).expect("a valid URL");
        Box::pin(async { Arc::new(backend) as Arc<dyn Backend> })
    }

    fn capabilities(&self) -> ServerCapabilities {
        ServerCapabilities {
            holds_expire: true,
            max_expiry_delay: Duration::ZERO,
            can_pause: true,
            can_restart: true,
            survives_restart: self.appendonly,
            can_cut_connections: true,
        }
    }

    fn prepare_for_faults(&self) {
        self.pause.turn_off();
    }

    fn pause(&self) {
        self.server.pause();
    }

    fn resume(&self) {
        self.server.resume();
    }

    fn restart(&self) -> BoxFuture<'_, ()> {
        self.server.kill();
        self.server.restart();
        Box::pin(async {})
    }

    fn cut_connections(&self) -> BoxFuture<'_, ()> {
        self.server.kill_clients();
        Box::pin(async {})
    }
}

mod essential {
    use super::*;

    pawl_e2e::conformance!(start);
}

mod appendonly {
    use super::{Arc, TestServer, start_fixture};

    fn start() -> Arc<dyn TestServer> {
        let appendonly = true;
        start_fixture(appendonly)
    }

    pawl_e2e::conformance!(@dedicated start;
        faults::tokens_increase_across_a_restart,
        faults::a_hold_survives_a_restart_or_is_reported_lost,
    );
}

/// Runs the suite on a primary that is discovered through Sentinels.
mod behind_sentinels {
    pawl_e2e::conformance!(super::topologies::behind_sentinels);
}

/// Runs the suite on a Redis Cluster.
mod on_a_cluster {
    pawl_e2e::conformance!(super::topologies::on_a_cluster);
}
