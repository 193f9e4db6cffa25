//! `status`: the state of a policy as the operator observes it. The status is small, and is updated
//! only when that state changes.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

/// The state of the policy, as observed by the operator.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(transform = crate::schema::make_structural)]
// Helm and Flux take an object without a status for ready, but wait for an outdated generation.
#[schemars(extend("default" = {"observedGeneration": 0}))]
pub struct LockPolicyStatus {
    /// Generation of the spec that the rest of the status describes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub observed_generation: Option<i64>,
    /// The configured backend: redis, redlock, postgres, etcd, zookeeper, kubernetes, bucket or
    /// memory. Displayed in the BACKEND column.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 16))]
    pub backend: Option<String>,
    /// The conditions Accepted, `BackendReady`, Propagated and Ready, each with a reason and a
    /// message.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "conditions_schema")]
    pub conditions: Vec<Condition>,
    /// Counts of the pods that are bound to the policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pods: Option<PodCounts>,
}

/// How many pods are bound to the policy, and how many of them are up to date or ready.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct PodCounts {
    /// Number of pods that reference the policy. Displayed in the PODS column.
    #[schemars(range(min = 0, max = 1_000_000))]
    pub bound: u32,
    /// Number of bound pods whose sidecar uses the latest generation of the policy.
    #[schemars(range(min = 0, max = 1_000_000))]
    pub current: u32,
    /// Number of bound pods whose sidecar can acquire locks from the backend.
    #[schemars(range(min = 0, max = 1_000_000))]
    pub ready: u32,
}

/// Returns the schema for a list of `metav1.Condition`, including the bounds that the Go type
/// declares and the Rust type lacks.
fn conditions_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "maxItems": 8,
        "x-kubernetes-list-type": "map",
        "x-kubernetes-list-map-keys": ["type"],
        "items": {
            "type": "object",
            "required": ["lastTransitionTime", "message", "reason", "status", "type"],
            "properties": {
                "lastTransitionTime": {
                    "type": "string", "format": "date-time",
                    "description": "When the condition last changed its status, or a move started or stopped waiting for pods."
                },
                "message": {
                    "type": "string", "maxLength": 32768,
                    "description": "Human-readable details. May be empty."
                },
                "observedGeneration": {
                    "type": "integer", "format": "int64", "minimum": 0,
                    "description": "Generation of the spec that the condition describes."
                },
                "reason": {
                    "type": "string", "minLength": 1, "maxLength": 1024,
                    "pattern": "^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$",
                    "description": "The reason for the status, as a machine-readable identifier."
                },
                "status": {
                    "type": "string", "enum": ["True", "False", "Unknown"],
                    "description": "True, False or Unknown."
                },
                "type": {
                    "type": "string", "maxLength": 316,
                    "pattern": "^([a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])$",
                    "description": "Accepted, BackendReady, Propagated or Ready."
                }
            }
        }
    })
}
