//! The environment of the tests: one server for most, a scope for each.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use pawl_backends::{
    Scope,
    zookeeper::{Zookeeper, ZookeeperConfig},
};
use pawl_e2e::server::zookeeper::ZookeeperServer;
use pawl_lock::{
    BackendError, HoldId, Key, Owner, Ttl,
    backend::{
        AcquireRequest, AcquireResponse, Backend, BackendEvent, EventHandler, HoldGrant,
        RenewRequest, RenewResponse,
    },
    lease::{LockMode, QueueOrder},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::backends::zookeeper::fixture;

/// How long anything that must happen may take on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);
/// The ttl of the holds.
pub(crate) const TTL: Duration = Duration::from_secs(6);
/// The tick of the servers.
pub(crate) const TICK: Duration = Duration::from_millis(500);

/// The server that most tests share.
pub(crate) fn shared() -> &'static ZookeeperServer {
    static SERVER: OnceLock<ZookeeperServer> = OnceLock::new();
    SERVER.get_or_init(|| ZookeeperServer::start(TICK))
}

/// A scope that no other test uses.
pub(crate) fn scope() -> Scope {
    Scope::with_prefix(&format!("test-{:x}", rand::random::<u64>())).unwrap()
}

/// A sidecar as far as a backend sees it.
pub(crate) struct Sidecar {
    pub(crate) backend: Arc<dyn Backend>,
    _run: JoinSet<()>,
}

/// A listener that ignores events.
struct Unheard;

impl EventHandler for Unheard {
    fn notify(&self, _: BackendEvent) {}
}

impl Sidecar {
    pub(crate) fn at(port: u16, scope: &Scope) -> Self {
        Self::with(fixture::config(&[port], scope))
    }

    pub(crate) fn with(config: ZookeeperConfig) -> Self {
        let backend: Arc<dyn Backend> = Arc::new(Zookeeper::open(config));
        let mut run = JoinSet::new();
        run.spawn(Arc::clone(&backend).run(Arc::new(Unheard)));
        Self { backend, _run: run }
    }

    /// One that knows all members of an ensemble.
    pub(crate) fn among(ports: &[u16], scope: &Scope) -> Self {
        Self::with(fixture::config(ports, scope))
    }

    pub(crate) async fn take(&self, request: &AcquireRequest) -> HoldGrant {
        match self.backend.acquire(request).await.unwrap() {
            AcquireResponse::Granted(granted) => granted,
            AcquireResponse::Busy(busy) => panic!("{busy:?}"),
        }
    }

    pub(crate) async fn refused(&self, request: &AcquireRequest) {
        let acquired = self.backend.acquire(request).await.unwrap();
        assert!(matches!(acquired, AcquireResponse::Busy(_)), "{acquired:?}");
    }

    /// The same, once there is an answer.
    pub(crate) async fn refused_in_the_end(&self, request: &AcquireRequest) {
        let start = Instant::now();
        loop {
            match timeout(PATIENCE, self.backend.acquire(request))
                .await
                .unwrap()
            {
                Ok(AcquireResponse::Busy(_)) => return,
                Ok(AcquireResponse::Granted(granted)) => panic!("{granted:?}"),
                Err(error) => assert!(start.elapsed() < PATIENCE, "{error}"),
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    pub(crate) async fn take_in_the_end(&self, request: &AcquireRequest) -> HoldGrant {
        let start = Instant::now();
        loop {
            let acquired = timeout(PATIENCE, self.backend.acquire(request))
                .await
                .unwrap();
            match acquired {
                Ok(AcquireResponse::Granted(granted)) => return granted,
                other => assert!(start.elapsed() < PATIENCE, "{other:?}"),
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Renews until there is an answer.
    pub(crate) async fn renewed(
        &self,
        request: &AcquireRequest,
        granted: &HoldGrant,
    ) -> RenewResponse {
        let renewal = RenewRequest {
            needs_new_token: false,
            is_confirming: false,
            key: request.key.clone(),
            hold: request.hold,
            mode: request.mode,
            token: granted.token,
            ttl: request.ttl,
            owner: request.owner.clone(),
        };
        let start = Instant::now();
        loop {
            match timeout(PATIENCE, self.backend.renew(&renewal))
                .await
                .unwrap()
            {
                Ok(renewed) => return renewed,
                Err(error) => assert!(start.elapsed() < PATIENCE, "{error}"),
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    pub(crate) async fn fails(&self, request: &AcquireRequest) -> BackendError {
        timeout(PATIENCE, self.backend.acquire(request))
            .await
            .expect("it is answered")
            .expect_err("it fails")
    }
}

/// An exclusive attempt at one and the same key.
pub(crate) fn attempt() -> AcquireRequest {
    AcquireRequest {
        key: Key::try_new("report/daily").unwrap(),
        hold: HoldId::from_bits(rand::random()),
        mode: LockMode::Exclusive,
        ttl: Ttl::try_new(TTL).unwrap(),
        order: QueueOrder::Fifo,
        queue_entry: None,
        lock_delay: Duration::ZERO,
        may_idle: false,
        owner: Owner::try_new("worker-1").unwrap(),
    }
}
