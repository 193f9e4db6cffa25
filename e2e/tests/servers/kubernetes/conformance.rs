//! Runs the conformance suite on the backend `kubernetes`, with a real API server and etcd.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use pawl_backends::{
    Participant, Scope,
    kubernetes::{Kubernetes, KubernetesConfig},
};
use pawl_e2e::{
    conformance::{ServerCapabilities, TestServer},
    server::{
        kubernetes::{ApiAccount, KubernetesServer},
        proxy::TcpProxy,
    },
};
use pawl_lock::Backend;

use super::fixture::{NAMESPACE, config, sidecar_permissions};

/// A server, and an account with the permissions of a sidecar.
struct KubernetesFixture {
    /// The runtime of the proxy.
    runtime: Option<tokio::runtime::Runtime>,
    proxy: TcpProxy,
    account: ApiAccount,
    server: Arc<KubernetesServer>,
}

impl KubernetesFixture {
    /// Starts the API server and the proxy, and creates the account.
    fn start() -> Self {
        let server = Arc::new(KubernetesServer::start());
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime can be created");
        let account =
            runtime.block_on(server.create_account(NAMESPACE, "app", &sidecar_permissions()));
        let proxy = runtime.block_on(TcpProxy::start(server.port()));

        Self {
            runtime: Some(runtime),
            proxy,
            account,
            server,
        }
    }
}

impl Drop for KubernetesFixture {
    fn drop(&mut self) {
        // The fixture may be dropped inside another runtime, where a blocking shutdown would panic.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl TestServer for KubernetesFixture {
    fn connect<'a>(
        &'a self,
        scope: &'a Scope,
        participant: Participant,
    ) -> BoxFuture<'a, Arc<dyn Backend>> {
        let mut access = self.server.config_for(&self.account);
        let url = format!("https://127.0.0.1:{}", self.proxy.port());
        access.cluster_url = url.parse().expect("a valid URL");
        let backend = Kubernetes::open(KubernetesConfig {
            participant,
            ..config(access, scope)
        });
        Box::pin(async { Arc::new(backend) as Arc<dyn Backend> })
    }

    fn capabilities(&self) -> ServerCapabilities {
        ServerCapabilities {
            holds_expire: true,
            // Another sidecar must see the hold unchanged for a whole ttl, counted from its first
            // read.
            max_expiry_delay: Duration::from_secs(6),
            can_pause: true,
            can_restart: true,
            survives_restart: true,
            can_cut_connections: true,
        }
    }

    fn pause(&self) {
        self.server.pause();
    }

    fn resume(&self) {
        self.server.resume();
    }

    fn restart(&self) -> BoxFuture<'_, ()> {
        let server = Arc::clone(&self.server);
        Box::pin(async move {
            tokio::task::spawn_blocking(move || server.crash_and_restart())
                .await
                .expect("the server should restart");
        })
    }

    fn cut_connections(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.proxy.close_connections() })
    }
}

fn start() -> Arc<dyn TestServer> {
    Arc::new(KubernetesFixture::start())
}

pawl_e2e::conformance!(@essential_core start);
