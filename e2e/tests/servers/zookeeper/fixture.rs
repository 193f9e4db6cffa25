//! Servers, configurations and requests for the ZooKeeper tests.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use pawl_backends::{
    Participant, Scope,
    zookeeper::{Zookeeper, ZookeeperConfig},
};
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, acquire_request},
    server::zookeeper::ZookeeperServer,
};
use pawl_kit::clock::Clock;
use pawl_lock::backend::AcquireRequest;

/// The ttl that [`attempt`] requests.
pub(super) const TTL: Duration = Duration::from_secs(6);

/// The `tickTime` of the servers.
pub(super) const TICK: Duration = Duration::from_millis(500);

/// Returns the server that most tests share.
pub(super) fn shared_server() -> &'static ZookeeperServer {
    static SERVER: OnceLock<ZookeeperServer> = OnceLock::new();
    SERVER.get_or_init(|| ZookeeperServer::start(TICK))
}

/// Returns a scope that no other test uses.
pub(super) fn unique_scope() -> Scope {
    Scope::with_prefix(&format!("test-{:x}", rand::random::<u64>())).unwrap()
}

/// Returns a backend configuration for the servers at these local ports.
pub(crate) fn config(ports: &[u16], scope: &Scope) -> ZookeeperConfig {
    ZookeeperConfig {
        servers: ports
            .iter()
            .map(|port| format!("127.0.0.1:{port}"))
            .collect(),
        chroot: "/pawl/tests".to_owned(),
        login: Arc::new(|| Ok(None)),
        tls: None,
        secrets_fingerprint: Arc::new(|| None),
        scope: scope.clone(),
        participant: Participant::default(),
        unused_after: Duration::from_mins(2),
        clock: Clock::system(),
    }
}

/// Creates a backend and starts its background task.
pub(super) fn spawn_backend(config: ZookeeperConfig) -> BackendHandle {
    BackendHandle::spawn(Arc::new(Zookeeper::open(config)))
}

pub(super) fn spawn_backend_at(port: u16, scope: &Scope) -> BackendHandle {
    spawn_backend(config(&[port], scope))
}

/// Builds an exclusive try-lock for `report/daily`.
pub(super) fn attempt() -> AcquireRequest {
    acquire_request("report/daily")
        .with_ttl(TTL)
        .with_owner("worker-1")
}
