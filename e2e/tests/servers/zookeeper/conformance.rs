//! Runs the conformance suite on the backend `zookeeper`, with a single server and with an
//! ensemble.

use std::{sync::Arc, time::Duration};

use pawl_backends::{
    Participant, Scope,
    zookeeper::{Zookeeper, ZookeeperConfig},
};
use pawl_e2e::{
    conformance::TestServer,
    server::zookeeper::{ZookeeperServer, ensemble::ZookeeperEnsemble},
};
use pawl_lock::Backend;

use super::fixture::config;
use crate::scenarios::proxied_servers::{Deployment, behind_proxies};

/// The `tickTime` of the servers.
const TICK: Duration = Duration::from_millis(500);

enum Servers {
    Standalone(ZookeeperServer),
    Ensemble(ZookeeperEnsemble),
}

impl Servers {
    fn members(&self) -> &[ZookeeperServer] {
        match self {
            Self::Standalone(server) => std::slice::from_ref(server),
            Self::Ensemble(ensemble) => ensemble.members(),
        }
    }
}

impl Deployment for Servers {
    const MAX_EXPIRY_DELAY: Duration = Duration::from_secs(4);

    fn client_ports(&self) -> Vec<u16> {
        self.members().iter().map(ZookeeperServer::port).collect()
    }

    fn open(&self, ports: &[u16], scope: &Scope, participant: Participant) -> Arc<dyn Backend> {
        Arc::new(Zookeeper::open(ZookeeperConfig {
            participant,
            ..config(ports, scope)
        }))
    }

    fn pause_all(&self) {
        self.members().iter().for_each(ZookeeperServer::pause);
    }

    fn resume_all(&self) {
        self.members().iter().for_each(ZookeeperServer::resume);
    }

    fn restart_all(&self) {
        match self {
            Self::Standalone(server) => server.crash_and_restart(),
            Self::Ensemble(ensemble) => ensemble.crash_and_restart_all(),
        }
    }
}

fn start() -> Arc<dyn TestServer> {
    behind_proxies(Servers::Standalone(ZookeeperServer::start(TICK)))
}

pawl_e2e::conformance!(@essential_core start);

/// Runs the cases that an ensemble could affect, because its members have separate states, clocks
/// and sessions.
mod on_an_ensemble {
    use super::*;

    fn start() -> Arc<dyn TestServer> {
        let sync_limit_ticks = 10;
        let ensemble = ZookeeperEnsemble::start(TICK, sync_limit_ticks);
        behind_proxies(Servers::Ensemble(ensemble))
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
