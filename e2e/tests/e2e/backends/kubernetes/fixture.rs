//! The backend's configuration in tests.

use pawl_backends::{
    Scope,
    kubernetes::{ApiAccess, Budget, KubernetesConfig},
};
use pawl_e2e::server::kubernetes::Access;
use pawl_kit::clock::Clock;
use pawl_lock::{Namespace, PolicyName};

/// The namespace of the locks.
pub(crate) const NAMESPACE: &str = "team";

/// The permissions that a sidecar needs.
pub(crate) fn least_access() -> Access {
    let verbs = ["get", "list", "watch", "create", "update", "delete"];
    Access::default().allow("coordination.k8s.io", &["leases"], &verbs)
}

/// The configuration of a backend for this scope, with the machine's clocks.
pub(crate) fn config(access: kube::Config, scope: &Scope) -> KubernetesConfig {
    KubernetesConfig {
        namespace: Namespace::try_new(NAMESPACE).expect("a valid namespace"),
        policy: PolicyName::try_new("conformance").expect("a valid name"),
        scope: scope.clone(),
        access: ApiAccess::Given(Box::new(access)),
        budget: Budget::default(),
        unused_after: std::time::Duration::from_mins(10),
        clock: Clock::system(),
    }
}
