//! Runs the conformance suite on the backend `kubernetes`, with a real API server and etcd.

use std::{sync::Arc, time::Duration};

use pawl_backends::{
    Participant, Scope,
    kubernetes::{Kubernetes, KubernetesConfig},
};
use pawl_e2e::{
    conformance::TestServer,
    server::kubernetes::{ApiAccount, KubernetesServer},
};
use pawl_lock::Backend;
use tokio::runtime::Runtime;

use super::fixture::{NAMESPACE, config, sidecar_permissions};
use crate::scenarios::proxied_servers::{Deployment, behind_proxies};

/// A server, and an account with the permissions of a sidecar.
struct KubernetesFixture {
    server: KubernetesServer,
    account: ApiAccount,
}

impl Deployment for KubernetesFixture {
    const MAX_EXPIRY_DELAY: Duration = Duration::from_secs(6);

    fn client_ports(&self) -> Vec<u16> {
        vec![self.server.port()]
    }

    fn open(&self, ports: &[u16], scope: &Scope, participant: Participant) -> Arc<dyn Backend> {
        let mut access = self.server.config_for(&self.account);
        let url = format!("https://127.0.0.1:{}", ports[0]);
        access.cluster_url = url.parse().expect("a valid URL");
        Arc::new(Kubernetes::open(KubernetesConfig {
            participant,
            ..config(access, scope)
        }))
    }

    fn pause_all(&self) {
        self.server.pause();
    }

    fn resume_all(&self) {
        self.server.resume();
    }

    fn restart_all(&self) {
        self.server.crash_and_restart();
    }
}

fn start() -> Arc<dyn TestServer> {
    let server = KubernetesServer::start();
    let runtime = Runtime::new().expect("a runtime can be created");
    let account = runtime.block_on(server.create_account(NAMESPACE, "app", &sidecar_permissions()));
    behind_proxies(KubernetesFixture { server, account })
}

pawl_e2e::conformance!(@essential_core start);
