//! The environment of these tests: one server for all, with a namespace for each.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use k8s_openapi::api::coordination::v1::Lease;
use kube::{
    Api,
    api::{DeleteParams, ListParams, Patch, PatchParams},
};
use pawl_backends::{
    Scope,
    kubernetes::{Kubernetes, KubernetesConfig},
};
use pawl_e2e::server::kubernetes::{Access, Account, Front, KubernetesServer};
use pawl_lock::{
    BackendToken, HoldId, Key, Namespace, Owner, PolicyName, Ttl,
    backend::{
        AcquireRequest, AcquireResponse, Backend, BackendEvent, BusyInfo, EventHandler,
        ReleaseRequest, RenewRequest, RenewResponse,
    },
    lease::{LockMode, QueueOrder},
};
use serde_json::Value;
use tokio::{sync::mpsc, task::JoinSet, time::Instant};

use crate::backends::kubernetes::fixture;

/// Timeout for expected events, on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);
/// The shortest supported ttl.
pub(crate) const SHORT: Duration = Duration::from_secs(5);

/// The server that the tests of this program share.
pub(crate) fn shared() -> &'static KubernetesServer {
    static SERVER: OnceLock<KubernetesServer> = OnceLock::new();
    SERVER.get_or_init(KubernetesServer::start)
}

/// A namespace with the account of a sidecar.
pub(crate) struct Bench<'a> {
    pub(crate) server: &'a KubernetesServer,
    pub(crate) account: Account,
    pub(crate) leases: Api<Lease>,
}

/// A sidecar as a backend sees it.
pub(crate) struct Sidecar {
    pub(crate) backend: Arc<Kubernetes>,
    pub(crate) events: mpsc::UnboundedReceiver<BackendEvent>,
    _run: JoinSet<()>,
}

struct EventSender(mpsc::UnboundedSender<BackendEvent>);

impl EventHandler for EventSender {
    fn notify(&self, event: BackendEvent) {
        let _ = self.0.send(event);
    }
}

impl<'a> Bench<'a> {
    pub(crate) async fn new(server: &'a KubernetesServer) -> Self {
        Self::with(server, &fixture::least_access()).await
    }

    pub(crate) async fn with(server: &'a KubernetesServer, access: &Access) -> Self {
        let namespace = format!("team-{:x}", rand::random::<u64>());
        let account = server.account(&namespace, "app", access).await;
        Self {
            server,
            leases: Api::namespaced(server.client(), &namespace),
            account,
        }
    }

    pub(crate) fn config(&self) -> KubernetesConfig {
        let namespace = Namespace::try_new(self.account.namespace()).unwrap();
        let policy = PolicyName::try_new("jobs").unwrap();
        KubernetesConfig {
            policy: policy.clone(),
            namespace: namespace.clone(),
            ..fixture::config(
                self.server.config_of(&self.account),
                &Scope::of(&namespace, &policy),
            )
        }
    }

    pub(crate) fn sidecar(&self) -> Sidecar {
        Sidecar::new(self.config())
    }

    /// A sidecar that connects through a front.
    pub(crate) fn sidecar_behind(&self, front: &Front) -> Sidecar {
        let mut access = self.server.config_of(&self.account);
        access.cluster_url = front.url().parse().unwrap();
        let mut config = self.config();
        config.access = pawl_backends::kubernetes::ApiAccess::Given(Box::new(access));
        Sidecar::new(config)
    }

    /// The only Lease of a key in the namespace.
    pub(crate) async fn lease(&self) -> Lease {
        let mut all = self
            .leases
            .list(&ListParams::default())
            .await
            .unwrap()
            .items;
        all.retain(|lease| kube::ResourceExt::name_any(lease).starts_with("pawl.jobs.report-"));
        let [lease] = all.try_into().unwrap_or_else(|all| panic!("{all:?}"));
        lease
    }

    /// The record in that Lease.
    pub(crate) async fn record(&self) -> Value {
        let annotations = self.lease().await.metadata.annotations.unwrap();
        serde_json::from_str(&annotations["pawl.dev/record"]).unwrap()
    }

    pub(crate) async fn edit(&self, patch: Value) {
        let name = self.lease().await.metadata.name.unwrap();
        self.leases
            .patch(&name, &PatchParams::default(), &Patch::Merge(patch))
            .await
            .unwrap();
    }

    pub(crate) async fn delete(&self) {
        let name = self.lease().await.metadata.name.unwrap();
        self.leases
            .delete(&name, &DeleteParams::default())
            .await
            .unwrap();
    }
}

impl Sidecar {
    pub(crate) fn new(config: KubernetesConfig) -> Self {
        let backend = Arc::new(Kubernetes::open(config));
        let (sender, events) = mpsc::unbounded_channel();
        let mut run = JoinSet::new();
        run.spawn(Arc::clone(&backend).run(Arc::new(EventSender(sender))));
        Self {
            backend,
            events,
            _run: run,
        }
    }

    pub(crate) async fn take(&self, request: &AcquireRequest) -> BackendToken {
        match self.backend.acquire(request).await.unwrap() {
            AcquireResponse::Granted(granted) => granted.token,
            AcquireResponse::Busy(busy) => panic!("{busy:?}"),
        }
    }

    pub(crate) async fn refused(&self, request: &AcquireRequest) -> BusyInfo {
        match self.backend.acquire(request).await.unwrap() {
            AcquireResponse::Busy(busy) => busy,
            AcquireResponse::Granted(granted) => panic!("{granted:?}"),
        }
    }

    pub(crate) async fn take_in_the_end(&self, request: &AcquireRequest) -> BackendToken {
        let start = Instant::now();
        loop {
            match self.backend.acquire(request).await {
                Ok(AcquireResponse::Granted(granted)) => return granted.token,
                other => assert!(start.elapsed() < PATIENCE, "{other:?}"),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    pub(crate) async fn renew(
        &self,
        request: &AcquireRequest,
        token: BackendToken,
    ) -> RenewResponse {
        self.backend.renew(&renewal(request, token)).await.unwrap()
    }

    pub(crate) async fn release(&self, request: &AcquireRequest, token: BackendToken) -> bool {
        let release = ReleaseRequest {
            remaining_min_hold: Duration::ZERO,
            key: request.key.clone(),
            hold: request.hold,
            mode: request.mode,
            token,
            next: None,
        };
        self.backend.release(&release).await.unwrap().was_owner
    }

    pub(crate) async fn wait_for(&mut self, matches: impl Fn(&BackendEvent) -> bool) {
        let matching = async {
            while let Some(event) = self.events.recv().await {
                if matches(&event) {
                    return;
                }
            }
        };
        tokio::time::timeout(PATIENCE, matching)
            .await
            .expect("it is told");
    }
}

pub(crate) fn renewal(request: &AcquireRequest, token: BackendToken) -> RenewRequest {
    RenewRequest {
        needs_new_token: false,
        is_confirming: false,
        key: request.key.clone(),
        hold: request.hold,
        mode: request.mode,
        token,
        ttl: request.ttl,
        owner: request.owner.clone(),
    }
}

/// An exclusive attempt for a fixed key.
pub(crate) fn attempt(ttl: Duration) -> AcquireRequest {
    AcquireRequest {
        key: Key::try_new("report/daily").unwrap(),
        hold: HoldId::from_bits(rand::random()),
        mode: LockMode::Exclusive,
        ttl: Ttl::try_new(ttl).unwrap(),
        order: QueueOrder::Fifo,
        queue_entry: None,
        lock_delay: Duration::ZERO,
        may_idle: false,
        owner: Owner::try_new("worker-1").unwrap(),
    }
}
