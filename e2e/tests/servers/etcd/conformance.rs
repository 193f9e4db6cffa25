//! Runs the conformance suite on the backend `etcd`, with one member and with three.

use std::{sync::Arc, time::Duration};

use pawl_backends::{
    Participant, Scope,
    etcd::{Etcd, EtcdConfig},
};
use pawl_e2e::{
    conformance::TestServer,
    server::etcd::{EtcdServer, cluster::EtcdCluster},
};
use pawl_kit::clock::Clock;
use pawl_lock::Backend;

use crate::scenarios::proxied_servers::{Deployment, behind_proxies};

impl Deployment for EtcdCluster {
    const MAX_EXPIRY_DELAY: Duration = Duration::from_secs(4);

    fn client_ports(&self) -> Vec<u16> {
        self.members().iter().map(EtcdServer::port).collect()
    }

    fn open(&self, ports: &[u16], scope: &Scope, participant: Participant) -> Arc<dyn Backend> {
        let url = |port| format!("http://127.0.0.1:{port}");
        let urls = ports.iter().map(url).collect();
        let config = EtcdConfig {
            participant,
            ..EtcdConfig::new(urls, scope.clone(), Clock::system())
        };
        Arc::new(Etcd::open(config).expect("valid URLs"))
    }

    fn pause_all(&self) {
        self.members().iter().for_each(EtcdServer::pause);
    }

    fn resume_all(&self) {
        self.members().iter().for_each(EtcdServer::resume);
    }

    fn restart_all(&self) {
        self.crash_and_restart_all();
    }
}

fn start() -> Arc<dyn TestServer> {
    behind_proxies(EtcdCluster::start(1))
}

mod essential {
    use super::*;

    pawl_e2e::conformance!(start);
}

mod three_members {
    use super::*;

    fn start() -> Arc<dyn TestServer> {
        behind_proxies(EtcdCluster::start(3))
    }

    pawl_e2e::conformance!(start);
}
