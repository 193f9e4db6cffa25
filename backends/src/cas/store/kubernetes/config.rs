//! Configuration of the Kubernetes backend.

use std::time::Duration;

use kube::config::Kubeconfig;
use pawl_kit::clock::Clock;
use pawl_lock::{Namespace, PolicyName, url::UrlParts};

use super::RequestBudget;
use crate::{Participant, Scope};

/// The configuration of a [`Kubernetes`](super::Kubernetes) backend.
#[derive(Clone)]
pub struct KubernetesConfig {
    /// The namespace in which the Leases are created.
    pub namespace: Namespace,
    /// The name of the policy, which is part of each Lease's name.
    pub policy: PolicyName,
    /// The scope that separates the keys of this policy from those of others.
    pub scope: Scope,
    /// The sidecar that the backend is opened for.
    pub participant: Participant,
    /// How to reach the API server and authenticate to it.
    pub access: ApiAccess,
    /// The rate limit for requests. Backends that have clones of the same budget share the limit.
    pub budget: RequestBudget,
    /// The minimum time for which the Lease of an unused key is kept.
    pub unused_after: Duration,
    /// The local clock. Its wall time is corrected to match the API server's.
    pub clock: Clock,
}

/// Where the address and the credentials of the API server come from.
#[derive(Clone)]
pub enum ApiAccess {
    /// From `KUBECONFIG` or `~/.kube/config`, or else from the pod's service account.
    Inferred,
    /// From this client configuration.
    Explicit(Box<kube::Config>),
}

/// Returns the address that [`ApiAccess::Inferred`] finds in the kubeconfig, without its scheme or
/// a login. Returns `None` if there is none, as in a pod.
pub fn server_from_kubeconfig() -> Option<String> {
    let config = Kubeconfig::read().ok()?;
    let current = config.current_context?;
    let context = config.contexts.into_iter().find(|it| it.name == current)?;
    let name = context.context?.cluster;
    let cluster = config.clusters.into_iter().find(|it| it.name == name)?;

    let url = cluster.cluster?.server?;
    let UrlParts { server, path, .. } = UrlParts::split(&url);
    Some(format!("{server}{path}"))
}
