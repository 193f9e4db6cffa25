//! Runs the conformance suite on the backend `bucket`, with MinIO.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use pawl_backends::{Scope, bucket::Bucket};
use pawl_e2e::{
    conformance::{Server, Traits},
    server::{
        bucket::{BucketServer, config},
        proxy::Proxy,
    },
};
use pawl_lock::Backend;
use rustix::process::Signal;

/// A server behind a proxy.
struct Fixture {
    /// The runtime of the proxy.
    runtime: Option<tokio::runtime::Runtime>,
    proxy: Proxy,
    server: Arc<BucketServer>,
}

impl Fixture {
    /// Starts the proxy.
    fn start() -> Self {
        let server = Arc::new(BucketServer::minio(None));
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("the runtime can be created");
        let proxy = runtime.block_on(Proxy::start(server.port()));
        Self {
            runtime: Some(runtime),
            proxy,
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
        let backend = Bucket::open(config(self.proxy.port(), scope));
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

    fn notifies(&self) -> bool {
        false
    }

    fn pause(&self) {
        self.server.signal(Signal::STOP);
    }

    fn resume(&self) {
        self.server.signal(Signal::CONT);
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

pawl_e2e::conformance!(start, except "it does not notify waiters": [
    events::a_waiter_is_notified_of_its_turn,
    events::shared_waiters_are_notified_together,
    events::an_abandoned_place_passes_the_turn_on,
    events::a_holder_is_notified_of_a_waiter,
    hammer::waiters_under_fire_are_all_served,
    faults::hints_come_again_after_a_cut,
]);
