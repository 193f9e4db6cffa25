//! Runs the conformance suite on the backend `etcd`, with one member and with three.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use pawl_backends::{
    Participant, Scope,
    etcd::{Etcd, EtcdConfig},
};
use pawl_e2e::{
    conformance::{ServerCapabilities, TestServer},
    server::{
        etcd::{EtcdServer, cluster::EtcdCluster},
        proxy::TcpProxy,
    },
};
use pawl_kit::clock::Clock;
use pawl_lock::Backend;

/// A cluster with a proxy in front of each member.
struct EtcdFixture {
    /// The runtime of the proxies.
    runtime: Option<tokio::runtime::Runtime>,
    proxies: Vec<TcpProxy>,
    cluster: Arc<EtcdCluster>,
}

impl EtcdFixture {
    fn start(members: usize) -> Arc<dyn TestServer> {
        let cluster = EtcdCluster::start(members);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime can be created");
        let proxies = runtime.block_on(async {
            let mut proxies = Vec::new();
            for member in cluster.members() {
                proxies.push(TcpProxy::start(member.port()).await);
            }
            proxies
        });

        Arc::new(Self {
            runtime: Some(runtime),
            proxies,
            cluster: Arc::new(cluster),
        })
    }
}

impl Drop for EtcdFixture {
    fn drop(&mut self) {
        // The fixture may be dropped inside another runtime, where a blocking shutdown would panic.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl TestServer for EtcdFixture {
    fn connect<'a>(
        &'a self,
        scope: &'a Scope,
        participant: Participant,
    ) -> BoxFuture<'a, Arc<dyn Backend>> {
        let url = |proxy: &TcpProxy| format!("http://127.0.0.1:{}", proxy.port());
        let urls = self.proxies.iter().map(url).collect();
        let config = EtcdConfig {
            participant,
            ..EtcdConfig::new(urls, scope.clone(), Clock::system())
        };
        let backend: Arc<dyn Backend> = Arc::new(Etcd::open(config).expect("valid URLs"));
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
        self.cluster.members().iter().for_each(EtcdServer::pause);
    }

    fn resume(&self) {
        self.cluster.members().iter().for_each(EtcdServer::resume);
    }

    fn restart(&self) -> BoxFuture<'_, ()> {
        let cluster = Arc::clone(&self.cluster);
        Box::pin(async move {
            tokio::task::spawn_blocking(move || cluster.crash_and_restart_all())
                .await
                .expect("the server should restart");
        })
    }

    fn cut_connections(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.proxies.iter().for_each(TcpProxy::close_connections) })
    }
}

fn start() -> Arc<dyn TestServer> {
    EtcdFixture::start(1)
}

mod essential {
    use super::*;

    pawl_e2e::conformance!(start);
}

mod three_members {
    use super::*;

    fn start() -> Arc<dyn TestServer> {
        EtcdFixture::start(3)
    }

    pawl_e2e::conformance!(start);
}
