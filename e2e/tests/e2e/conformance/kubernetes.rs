//! Runs the conformance suite on the backend `kubernetes`, with a real API server and etcd.

use std::{sync::Arc, time::Duration};

use crate::backends::kubernetes::fixture::{NAMESPACE, config, least_access};
use futures::future::BoxFuture;
use pawl_backends::{Scope, kubernetes::Kubernetes};
use pawl_e2e::{
    conformance::{Server, Traits},
    server::{
        kubernetes::{Account, KubernetesServer},
        proxy::Proxy,
    },
};
use pawl_lock::Backend;

/// A server, and an account with the permissions of a sidecar.
struct Fixture {
    /// The runtime of the proxy.
    runtime: Option<tokio::runtime::Runtime>,
    proxy: Proxy,
    account: Account,
    server: Arc<KubernetesServer>,
}

impl Fixture {
    /// Starts the proxy.
    fn start() -> Self {
        let server = Arc::new(KubernetesServer::start());
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("the runtime can be created");
        let account = runtime.block_on(server.account(NAMESPACE, "app", &least_access()));
        let proxy = runtime.block_on(Proxy::start(server.port()));
        Self {
            runtime: Some(runtime),
            proxy,
            account,
            server,
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // A runtime must not be dropped within another one in a way that blocks, so it shuts down in the background.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Server for Fixture {
    fn connect<'a>(&'a self, scope: &'a Scope) -> BoxFuture<'a, Arc<dyn Backend>> {
        let mut access = self.server.config_of(&self.account);
        let url = format!("https://127.0.0.1:{}", self.proxy.port());
        access.cluster_url = url.parse().expect("a valid URL");
        let backend = Kubernetes::open(config(access, scope));
        Box::pin(async { Arc::new(backend) as Arc<dyn Backend> })
    }

    fn traits(&self) -> Traits {
        Traits {
            holds_expire: true,
            // Another sidecar must observe the hold unchanged for its ttl, counted from its first look.
            death_seen_within: Duration::from_secs(6),
            can_pause: true,
            can_restart: true,
            survives_restart: true,
            can_cut: true,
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
                .expect("it starts again");
        })
    }

    fn cut(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.proxy.cut() })
    }
}

fn start() -> Arc<dyn Server> {
    Arc::new(Fixture::start())
}

pawl_e2e::conformance!(start);
