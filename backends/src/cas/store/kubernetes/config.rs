//! The configuration of the backend.

use std::time::Duration;

use pawl_kit::clock::Clock;
use pawl_lock::{Namespace, PolicyName};

use super::Budget;
use crate::Scope;

/// The configuration of a [`super::Kubernetes`].
#[derive(Clone)]
pub struct KubernetesConfig {
    /// The namespace of the Leases.
    pub namespace: Namespace,
    /// The policy, whose name is part of the Leases' names.
    pub policy: PolicyName,
    /// Separates this policy's keys from those of others.
    pub scope: Scope,
    /// The access to the API server.
    pub access: ApiAccess,
    /// The limit for requests, shared with other backends that have a clone of it.
    pub budget: Budget,
    /// How long the Leases of unused keys stay at least.
    pub unused_after: Duration,
    /// The local clock. Its wall time is corrected by the API server's.
    pub clock: Clock,
}

/// The access to the API server.
#[derive(Clone)]
pub enum ApiAccess {
    /// `KUBECONFIG` or `~/.kube/config`, else the pod's service account.
    Inferred,
    /// This configuration.
    Given(Box<kube::Config>),
}
