//! Runs the conformance suite on the backend `bucket`, with MinIO.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use pawl_backends::{
    Participant, Scope,
    bucket::{Bucket, BucketConfig},
};
use pawl_e2e::{
    conformance::{ServerCapabilities, TestServer},
    server::{
        bucket::{BucketServer, config},
        proxy::TcpProxy,
    },
};
use pawl_lock::Backend;
use rustix::process::Signal;

/// A server behind a proxy.
struct BucketFixture {
    /// The runtime of the proxy.
    runtime: Option<tokio::runtime::Runtime>,
    proxy: TcpProxy,
    server: Arc<BucketServer>,
}

impl BucketFixture {
    /// Starts MinIO and the proxy.
    fn start() -> Self {
        let server = Arc::new(BucketServer::minio(None));
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime can be created");
        let proxy = runtime.block_on(TcpProxy::start(server.port()));

        Self {
            runtime: Some(runtime),
            proxy,
            server,
        }
    }
}

impl Drop for BucketFixture {
    fn drop(&mut self) {
        // The fixture may be dropped inside another runtime, where a blocking shutdown would panic.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl TestServer for BucketFixture {
    fn connect<'a>(
        &'a self,
        scope: &'a Scope,
        participant: Participant,
    ) -> BoxFuture<'a, Arc<dyn Backend>> {
        let backend = Bucket::open(BucketConfig {
            participant,
            ..config(self.proxy.port(), scope)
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

    fn sends_notifications(&self) -> bool {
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
                .expect("the server should restart");
        })
    }

    fn cut_connections(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.proxy.close_connections() })
    }
}

fn start() -> Arc<dyn TestServer> {
    Arc::new(BucketFixture::start())
}

pawl_e2e::conformance!(@essential_core start, except "it does not notify waiters": [
    events::a_release_wakes_the_first_waiter,
    events::shared_waiters_are_notified_together,
    events::abandoning_the_first_waiter_wakes_the_second,
    events::a_holder_is_notified_of_a_waiter,
    contention::all_waiters_are_served_under_load,
    faults::hints_resume_after_connections_are_cut,
]);
