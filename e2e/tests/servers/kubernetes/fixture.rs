//! The shared API server of the Kubernetes tests, and a namespace on it for each test.

use std::{
    ffi::OsString,
    sync::{Arc, OnceLock},
    time::Duration,
};

use k8s_openapi::api::coordination::v1::Lease;
use kube::{
    Api, ResourceExt as _,
    api::{DeleteParams, ListParams, Patch, PatchParams},
};
use pawl_backends::{
    Participant, Scope,
    kubernetes::{ApiAccess, Kubernetes, KubernetesConfig, RequestBudget},
};
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, acquire_request},
    server::kubernetes::{AccountPermissions, ApiAccount, ApiProxy, KubernetesServer},
    sidecar::SidecarProcess,
};
use pawl_kit::clock::Clock;
use pawl_lock::{Namespace, PolicyName, backend::AcquireRequest};
use serde_json::{Value, json};

/// The namespace in which [`config`] stores locks.
pub(crate) const NAMESPACE: &str = "team";

/// The shortest ttl that the backend supports.
pub(super) const MIN_TTL: Duration = Duration::from_secs(5);

/// Returns the server that all tests of this process share.
pub(crate) fn shared_server() -> &'static KubernetesServer {
    static SERVER: OnceLock<KubernetesServer> = OnceLock::new();
    SERVER.get_or_init(KubernetesServer::start)
}

/// Returns the permissions that a sidecar needs.
pub(crate) fn sidecar_permissions() -> AccountPermissions {
    let verbs = ["get", "list", "watch", "create", "update", "delete"];
    AccountPermissions::default().allow("coordination.k8s.io", &["leases"], &verbs)
}

/// Returns a backend configuration for `scope` that uses the system clock.
pub(crate) fn config(access: kube::Config, scope: &Scope) -> KubernetesConfig {
    KubernetesConfig {
        namespace: Namespace::try_new(NAMESPACE).expect("a valid namespace"),
        policy: PolicyName::try_new("conformance").expect("a valid name"),
        scope: scope.clone(),
        participant: Participant::default(),
        access: ApiAccess::Explicit(Box::new(access)),
        budget: RequestBudget::default(),
        unused_after: Duration::from_mins(10),
        clock: Clock::system(),
    }
}

/// Creates a backend and starts its background task.
pub(super) fn spawn_backend(config: KubernetesConfig) -> BackendHandle {
    BackendHandle::spawn(Arc::new(Kubernetes::open(config)))
}

/// Builds an exclusive try-lock for `report/daily`.
pub(super) fn attempt(ttl: Duration) -> AcquireRequest {
    acquire_request("report/daily")
        .with_ttl(ttl)
        .with_owner("worker-1")
}

/// Starts a sidecar process that reaches the server at `url`, with a policy that has this ttl.
pub(super) async fn start_sidecar(
    server: &KubernetesServer,
    url: &str,
    ttl: Duration,
) -> SidecarProcess {
    let spec = json!({
        "purpose": "Correctness",
        "backend": {"kubernetes": {}},
        "lease": {"ttl": format!("{}s", ttl.as_secs()), "retain": "0s"},
    });
    let account = server
        .create_account("e2e", "app", &sidecar_permissions())
        .await;
    let kubeconfig = OsString::from(server.kubeconfig_at(&account, url));

    SidecarProcess::start_with_env(&[("KUBECONFIG", kubeconfig)], "holder", &spec).await
}

/// A namespace that no other test uses, with a service account for its sidecars.
pub(crate) struct TestNamespace<'a> {
    pub(super) server: &'a KubernetesServer,
    pub(super) account: ApiAccount,
    leases: Api<Lease>,
}

impl<'a> TestNamespace<'a> {
    pub(crate) async fn new(server: &'a KubernetesServer) -> Self {
        Self::with_permissions(server, &sidecar_permissions()).await
    }

    pub(super) async fn with_permissions(
        server: &'a KubernetesServer,
        permissions: &AccountPermissions,
    ) -> Self {
        let name = format!("team-{:x}", rand::random::<u64>());
        let account = server.create_account(&name, "app", permissions).await;
        Self {
            server,
            account,
            leases: Api::namespaced(server.client(), &name),
        }
    }

    /// Returns the backend configuration of the policy `jobs` in this namespace.
    pub(crate) fn config(&self) -> KubernetesConfig {
        let namespace = Namespace::try_new(self.account.namespace()).unwrap();
        let policy = PolicyName::try_new("jobs").unwrap();
        let scope = Scope::for_policy(&namespace, &policy);
        KubernetesConfig {
            namespace,
            policy,
            ..config(self.server.config_for(&self.account), &scope)
        }
    }

    pub(super) fn spawn_backend(&self) -> BackendHandle {
        spawn_backend(self.config())
    }

    /// Spawns a backend that reaches the server through `api_proxy`.
    pub(super) fn spawn_backend_behind(&self, api_proxy: &ApiProxy) -> BackendHandle {
        self.spawn_backend_at(&api_proxy.url())
    }

    pub(super) fn spawn_backend_at(&self, url: &str) -> BackendHandle {
        let mut access = self.server.config_for(&self.account);
        access.cluster_url = url.parse().unwrap();
        spawn_backend(KubernetesConfig {
            access: ApiAccess::Explicit(Box::new(access)),
            ..self.config()
        })
    }

    pub(super) async fn list_leases(&self) -> Vec<Lease> {
        self.leases
            .list(&ListParams::default())
            .await
            .unwrap()
            .items
    }

    /// Returns the Lease of the key that [`attempt`] uses. Panics unless there is exactly one.
    pub(super) async fn lease(&self) -> Lease {
        let mut leases = self.list_leases().await;
        leases.retain(|lease| lease.name_any().starts_with("pawl.jobs.report-"));
        let [lease] = leases
            .try_into()
            .unwrap_or_else(|leases| panic!("{leases:?}"));
        lease
    }

    /// Returns the lock record in [`Self::lease`].
    pub(super) async fn record(&self) -> Value {
        let annotations = self.lease().await.metadata.annotations.unwrap();
        serde_json::from_str(&annotations["pawl.dev/record"]).unwrap()
    }

    /// Applies a merge patch to [`Self::lease`].
    pub(super) async fn patch_lease(&self, patch: Value) {
        self.patch_named_lease(&self.lease().await.name_any(), patch)
            .await;
    }

    pub(super) async fn patch_named_lease(&self, name: &str, patch: Value) {
        self.leases
            .patch(name, &PatchParams::default(), &Patch::Merge(patch))
            .await
            .unwrap();
    }

    pub(super) async fn delete_lease(&self) {
        let name = self.lease().await.metadata.name.unwrap();
        self.leases
            .delete(&name, &DeleteParams::default())
            .await
            .unwrap();
    }
}
