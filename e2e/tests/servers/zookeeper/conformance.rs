//! Runs the conformance suite on the backend `zookeeper`, with a single server and with an
//! ensemble.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use pawl_backends::{
    Participant, Scope,
    zookeeper::{Zookeeper, ZookeeperConfig},
};
use pawl_e2e::{
    conformance::{ServerCapabilities, TestServer},
    server::{
        proxy::TcpProxy,
        zookeeper::{ZookeeperServer, ensemble::ZookeeperEnsemble},
    },
};
use pawl_lock::Backend;

use super::fixture::config;

/// The `tickTime` of the servers.
const TICK: Duration = Duration::from_millis(500);

enum Deployment {
    Standalone(ZookeeperServer),
    Ensemble(ZookeeperEnsemble),
}

/// The servers, with a proxy in front of each.
struct ZookeeperFixture {
    /// The runtime of the proxies.
    runtime: Option<tokio::runtime::Runtime>,
    proxies: Vec<TcpProxy>,
    servers: Arc<Deployment>,
}

impl ZookeeperFixture {
    fn start(servers: Deployment) -> Arc<dyn TestServer> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime can be created");
        let proxies = runtime.block_on(async {
            let mut proxies = Vec::new();
            for member in servers.members() {
                proxies.push(TcpProxy::start(member.port()).await);
            }
            proxies
        });

        Arc::new(Self {
            runtime: Some(runtime),
            proxies,
            servers: Arc::new(servers),
        })
    }
}

impl Deployment {
    fn members(&self) -> &[ZookeeperServer] {
        match self {
            Self::Standalone(server) => std::slice::from_ref(server),
            Self::Ensemble(ensemble) => ensemble.members(),
        }
    }

    fn restart(&self) {
        match self {
            Self::Standalone(server) => server.crash_and_restart(),
            Self::Ensemble(ensemble) => ensemble.crash_and_restart_all(),
        }
    }
}

impl Drop for ZookeeperFixture {
    fn drop(&mut self) {
        // The fixture may be dropped inside another runtime, where a blocking shutdown would panic.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl TestServer for ZookeeperFixture {
    fn connect<'a>(
        &'a self,
        scope: &'a Scope,
        participant: Participant,
    ) -> BoxFuture<'a, Arc<dyn Backend>> {
        let ports: Vec<_> = self.proxies.iter().map(TcpProxy::port).collect();
        let config = ZookeeperConfig {
            participant,
            ..config(&ports, scope)
        };
        let backend: Arc<dyn Backend> = Arc::new(Zookeeper::open(config));
        Box::pin(async { backend })
    }

    fn capabilities(&self) -> ServerCapabilities {
        ServerCapabilities {
            holds_expire: true,
            // Another sidecar must see the hold unchanged for a whole ttl, counted from its first
            // read and not from the last renewal. The 4 s leave room for that later start.
            max_expiry_delay: Duration::from_secs(4),
            can_pause: true,
            can_restart: true,
            survives_restart: true,
            can_cut_connections: true,
        }
    }

    fn pause(&self) {
        self.servers
            .members()
            .iter()
            .for_each(ZookeeperServer::pause);
    }

    fn resume(&self) {
        self.servers
            .members()
            .iter()
            .for_each(ZookeeperServer::resume);
    }

    fn restart(&self) -> BoxFuture<'_, ()> {
        let servers = Arc::clone(&self.servers);
        Box::pin(async move {
            tokio::task::spawn_blocking(move || servers.restart())
                .await
                .expect("the server should restart");
        })
    }

    fn cut_connections(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.proxies.iter().for_each(TcpProxy::close_connections) })
    }
}

fn start() -> Arc<dyn TestServer> {
    ZookeeperFixture::start(Deployment::Standalone(ZookeeperServer::start(TICK)))
}

pawl_e2e::conformance!(@essential_core start);

/// Runs the cases that an ensemble could affect, because its members have separate states, clocks
/// and sessions.
mod on_an_ensemble {
    use super::*;

    fn start() -> Arc<dyn TestServer> {
        let sync_limit_ticks = 10;
        let ensemble = ZookeeperEnsemble::start(TICK, sync_limit_ticks);
        ZookeeperFixture::start(Deployment::Ensemble(ensemble))
    }

    pawl_e2e::conformance!(@shared start;
        exclusion::exclusive_holds_exclude_each_other,
        exclusion::shared_holds_coexist_and_exclude_exclusive_ones,
        expiry::a_hold_without_renewals_expires,
        expiry::the_lock_delay_follows_a_loss,
        tokens::tokens_increase_across_sidecars_and_expiry,
        release::release_grants_the_next_attempt_in_the_same_call,
        release::no_call_takes_effect_after_an_abandon_has_settled,
        queue::fifo_serves_in_the_order_of_arrival,
        queue::fifo_backdates_queue_entries,
        queue::a_dead_waiter_does_not_block_the_queue,
        events::a_release_wakes_the_first_waiter,
        events::a_holder_is_notified_of_a_waiter,
        contention::exclusive_holds_under_load,
        contention::shared_and_exclusive_holds_under_load,
        contention::all_waiters_are_served_under_load,
    );
    pawl_e2e::conformance!(@dedicated start;
        faults::a_hold_survives_a_restart_or_is_reported_lost,
    );
}
