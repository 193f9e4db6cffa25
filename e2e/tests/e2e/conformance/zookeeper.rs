//! The conformance suite on the backend `zookeeper`, on a real server.

use std::{sync::Arc, time::Duration};

use crate::backends::zookeeper::fixture::config;
use futures::future::BoxFuture;
use pawl_backends::{Scope, zookeeper::Zookeeper};
use pawl_e2e::{
    conformance::{Server, Traits},
    server::{
        proxy::Proxy,
        zookeeper::{ZookeeperServer, ensemble::ZookeeperEnsemble},
    },
};
use pawl_lock::Backend;

const TICK: Duration = Duration::from_millis(500);

enum Servers {
    One(ZookeeperServer),
    Three(ZookeeperEnsemble),
}

struct Fixture {
    /// Runs the proxies.
    runtime: Option<tokio::runtime::Runtime>,
    proxies: Vec<Proxy>,
    servers: Arc<Servers>,
}

impl Fixture {
    fn start(servers: Servers) -> Arc<dyn Server> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime can be created");
        let proxies = runtime.block_on(async {
            let mut proxies = Vec::new();
            for member in servers.members() {
                proxies.push(Proxy::start(member.port()).await);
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

impl Servers {
    fn members(&self) -> &[ZookeeperServer] {
        match self {
            Self::One(server) => std::slice::from_ref(server),
            Self::Three(ensemble) => ensemble.members(),
        }
    }

    fn restart(&self) {
        match self {
            Self::One(server) => server.crash_and_restart(),
            Self::Three(ensemble) => ensemble.crash_and_restart_all(),
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // May be dropped within another runtime, which must not wait for the end of this one.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Server for Fixture {
    fn connect<'a>(&'a self, scope: &'a Scope) -> BoxFuture<'a, Arc<dyn Backend>> {
        let ports: Vec<_> = self.proxies.iter().map(Proxy::port).collect();
        let config = config(&ports, scope);
        let backend: Arc<dyn Backend> = Arc::new(Zookeeper::open(config));
        Box::pin(async { backend })
    }

    fn traits(&self) -> Traits {
        Traits {
            holds_expire: true,
            death_seen_within: Duration::from_secs(4),
            can_pause: true,
            can_restart: true,
            survives_restart: true,
            can_cut: true,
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
                .expect("it starts again");
        })
    }

    fn cut(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.proxies.iter().for_each(Proxy::cut) })
    }
}

fn start() -> Arc<dyn Server> {
    Fixture::start(Servers::One(ZookeeperServer::start(TICK)))
}

pawl_e2e::conformance!(start);

/// Everything in which the members of an ensemble differ from a single server: their states, clocks and sessions.
mod on_an_ensemble {
    use super::*;

    fn start() -> Arc<dyn Server> {
        Fixture::start(Servers::Three(ZookeeperEnsemble::start(TICK, 10)))
    }

    pawl_e2e::conformance!(@shared start;
        exclusion::exclusive_holds_exclude_each_other,
        exclusion::shared_holds_share_and_exclude_exclusive,
        expiry::a_hold_without_renewals_ends,
        expiry::the_lock_delay_follows_a_loss,
        tokens::tokens_climb_across_sidecars_and_expiry,
        ending::release_takes_the_next_in_the_same_step,
        ending::no_call_takes_effect_after_a_settled_abandonment,
        queue::fifo_serves_in_the_order_of_arrival,
        queue::fifo_dates_places_back,
        queue::a_dead_place_does_not_block,
        events::a_waiter_is_notified_of_its_turn,
        events::a_holder_is_notified_of_a_waiter,
        reading::a_fence_is_shared_by_all_sidecars,
        hammer::exclusive_holds_under_fire,
        hammer::shared_and_exclusive_holds_under_fire,
        hammer::waiters_under_fire_are_all_served,
    );
    pawl_e2e::conformance!(@own start;
        faults::holds_and_a_restart,
    );
}
