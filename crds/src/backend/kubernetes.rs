//! `spec.backend.kubernetes`: Lease objects in the Kubernetes API.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Lease objects (coordination.k8s.io/v1) in the policy's namespace, accessed with the pod's own
/// service account.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KubernetesSpec {}
