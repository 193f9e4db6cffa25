//! The conformance suite on the backend `etcd`.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use pawl_backends::{
    Scope,
    etcd::{Etcd, EtcdConfig},
};
use pawl_e2e::{
    conformance::{Server, Traits},
    server::{
        etcd::{EtcdServer, cluster::EtcdCluster},
        proxy::Proxy,
    },
};
use pawl_kit::clock::Clock;
use pawl_lock::Backend;

struct Fixture {
    /// Where the proxies run.
    runtime: Option<tokio::runtime::Runtime>,
    proxies: Vec<Proxy>,
    cluster: Arc<EtcdCluster>,
}

impl Fixture {
    fn start(members: usize) -> Arc<dyn Server> {
        let cluster = EtcdCluster::start(members);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime can be made");
        let proxies = runtime.block_on(async {
            let mut proxies = Vec::new();
            for member in cluster.members() {
                proxies.push(Proxy::start(member.port()).await);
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

impl Drop for Fixture {
    fn drop(&mut self) {
        // May be dropped within another runtime, where this one's end must not be waited for.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Server for Fixture {
    fn connect<'a>(&'a self, scope: &'a Scope) -> BoxFuture<'a, Arc<dyn Backend>> {
        let url = |proxy: &Proxy| format!("http://127.0.0.1:{}", proxy.port());
        let urls = self.proxies.iter().map(url).collect();
        let config = EtcdConfig::new(urls, scope.clone(), Clock::system());
        let backend: Arc<dyn Backend> = Arc::new(Etcd::open(config).expect("they are URLs"));
        Box::pin(async { backend })
    }

    fn traits(&self) -> Traits {
        Traits {
            holds_expire: true,
            // The lease ends within a second of its time. From then on the record of the holder counts.
            death_seen_within: Duration::from_secs(4),
            can_pause: true,
            can_restart: true,
            survives_restart: true,
            can_cut: true,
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
                .expect("it starts again");
        })
    }

    fn cut(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.proxies.iter().for_each(Proxy::cut) })
    }
}

fn start() -> Arc<dyn Server> {
    Fixture::start(1)
}

pawl_e2e::conformance!(start);

mod three_members {
    use super::*;

    fn start() -> Arc<dyn Server> {
        Fixture::start(3)
    }

    pawl_e2e::conformance!(start);
}
