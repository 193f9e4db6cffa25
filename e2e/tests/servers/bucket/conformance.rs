//! Runs the conformance suite on the backend `bucket`, with MinIO.

use std::{sync::Arc, time::Duration};

use pawl_backends::{
    Participant, Scope,
    bucket::{Bucket, BucketConfig},
};
use pawl_e2e::{
    conformance::TestServer,
    server::bucket::{BucketServer, config},
};
use pawl_lock::Backend;
use rustix::process::Signal;

use crate::scenarios::proxied_servers::{Deployment, behind_proxies};

impl Deployment for BucketServer {
    const MAX_EXPIRY_DELAY: Duration = Duration::from_secs(6);
    const SENDS_NOTIFICATIONS: bool = false;

    fn client_ports(&self) -> Vec<u16> {
        vec![self.port()]
    }

    fn open(&self, ports: &[u16], scope: &Scope, participant: Participant) -> Arc<dyn Backend> {
        Arc::new(Bucket::open(BucketConfig {
            participant,
            ..config(ports[0], scope)
        }))
    }

    fn pause_all(&self) {
        self.signal(Signal::STOP);
    }

    fn resume_all(&self) {
        self.signal(Signal::CONT);
    }

    fn restart_all(&self) {
        self.crash_and_restart();
    }
}

fn start() -> Arc<dyn TestServer> {
    behind_proxies(BucketServer::minio(None))
}

pawl_e2e::conformance!(@essential_core start, except "it does not notify waiters": [
    events::a_release_wakes_the_first_waiter,
    events::shared_waiters_are_notified_together,
    events::abandoning_the_first_waiter_wakes_the_second,
    events::a_holder_is_notified_of_a_waiter,
    contention::all_waiters_are_served_under_load,
    faults::hints_resume_after_connections_are_cut,
]);
