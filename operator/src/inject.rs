//! The webhook that adds the sidecar to pods.
//!
//! # Invariants
//! - The pod is read as raw JSON and never serialized again, so that unknown fields are preserved.
//! - A patch only adds. The user's settings are neither changed nor removed, and an environment variable that the user
//!   has set takes precedence. Lists of ports and hosts that a mesh or an HTTP proxy has to exclude are extended, never
//!   shortened.
//! - A second review of an injected pod adds only what containers that were added later lack, and moves the sidecar
//!   behind a mesh's proxy that was added later. A third review changes nothing.
//! - A refusal lists all faults of the pod at once, each with its remedy.
//! - The decision depends only on the request and the policies. Nothing is stored or written, so a dry run has the same
//!   result.
//!
//! # Flow
//! [`Webhook::serve`] accepts connections, `review` parses an `AdmissionReview`, and `mutate` decides. It uses these
//! modules: `annotations` reads the user's settings, `conflicts` finds settings that a sidecar cannot be combined with,
//! `container`, `volumes` and `cli` build the additions, `mesh` and `no_proxy` exclude the sidecar's traffic from the
//! pod's other proxies.

use std::sync::Arc;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::EnvVar;
use pawl_crds::{LockPolicy, Resources};

mod amounts;
mod annotations;
mod cli;
mod conflicts;
mod container;
mod mesh;
mod metrics;
mod mutate;
mod no_proxy;
mod pod;
mod refusal;
mod review;
mod server;
mod volumes;

pub use amounts::{USUAL as USUAL_RESOURCES, parse as parse_resources};
pub use annotations::is_image;
pub use mesh::{Annotations, is_mesh_container, is_port_list};
pub use metrics::{METRIC, Outcome};
pub use refusal::Refusal;
pub use review::{ReviewError, review};
pub use server::{MAX_BODY_BYTES, MAX_CONNECTIONS, Webhook, server_config};

/// Path of the webhook.
pub const PATH: &str = "/inject";

/// The objects that a review depends on, beside the pod.
pub trait Policies: Send + Sync {
    /// The policy with this name, if it is valid and known without a request.
    fn get(&self, namespace: &str, name: &str) -> Option<Arc<LockPolicy>>;

    /// The same, but it may take a second or two to request an unknown policy. Users apply a policy and its pods
    /// together, so a watch may deliver the policy after the pod's review.
    fn find<'a>(
        &'a self,
        namespace: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Option<Arc<LockPolicy>>> {
        Box::pin(std::future::ready(self.get(namespace, name)))
    }

    /// The annotations of a namespace, some of which its pods inherit; none if they cannot be read in a second or two.
    fn annotations<'a>(&'a self, _namespace: &'a str) -> BoxFuture<'a, Option<Annotations>> {
        Box::pin(std::future::ready(None))
    }
}

/// When the kubelet pulls the sidecar's image.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum PullPolicy {
    /// Each time a pod starts.
    Always,
    /// When the node does not have the image.
    #[default]
    IfNotPresent,
    /// Never: the node must have the image.
    Never,
}

impl PullPolicy {
    /// The value as in a container.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Always => "Always",
            Self::IfNotPresent => "IfNotPresent",
            Self::Never => "Never",
        }
    }
}

/// The text is not a pull policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("not a pull policy: use Always, IfNotPresent or Never")]
pub struct UnknownPullPolicy;

impl std::str::FromStr for PullPolicy {
    type Err = UnknownPullPolicy;

    fn from_str(text: &str) -> Result<Self, UnknownPullPolicy> {
        [Self::Always, Self::IfNotPresent, Self::Never]
            .into_iter()
            .find(|policy| policy.as_str() == text)
            .ok_or(UnknownPullPolicy)
    }
}

/// Settings for pods that do not have their own.
#[derive(Clone, PartialEq, Debug)]
pub struct Defaults {
    /// Resources of the sidecar.
    pub resources: Resources,
    /// Further environment variables of the sidecar.
    pub env: Vec<EnvVar>,
    /// Names of Secrets with credentials for the sidecar's image.
    pub pull_secrets: Vec<String>,
    /// User and group of the sidecar. With `None` the platform chooses them: OpenShift refuses a pod that sets its own.
    pub user: Option<u32>,
    /// Whether service meshes exclude connections to the backends.
    pub bypass_mesh: bool,
    /// Ports that the cluster's meshes exclude by default, by the annotation that replaces them.
    pub mesh_ports: Annotations,
}

impl Default for Defaults {
    fn default() -> Self {
        Self {
            resources: amounts::parse(USUAL_RESOURCES).expect("the default resources are valid"),
            env: Vec::new(),
            pull_secrets: Vec::new(),
            user: Some(container::USER),
            bypass_mesh: false,
            mesh_ports: mesh::usual_ports(),
        }
    }
}

/// Configuration of the webhook.
#[derive(Clone)]
pub struct Config {
    /// Default image of the sidecar.
    pub image: String,
    /// When the image is pulled; also applies to an image that the pod sets.
    pub pull_policy: PullPolicy,
    /// The version in the annotation of injected pods.
    pub version: String,
    /// Source of the policies.
    pub policies: Arc<dyn Policies>,
    /// Settings for pods that do not have their own.
    pub defaults: Defaults,
}

impl std::fmt::Debug for Config {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Config")
            .field("image", &self.image)
            .field("version", &self.version)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod fixtures;
