//! LockPolicies as the API server stores them.

use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use pawl_crds::{LockPolicy, LockPolicyStatus, names};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::watch::Observed;

/// A policy as stored by the API server. It is not validated on deserialization, because the
/// installed CRD may be older or newer than this operator.
#[derive(Resource, Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[resource(inherit = LockPolicy)]
pub struct ObservedPolicy {
    /// The object's metadata, without labels, annotations and owners.
    #[serde(deserialize_with = "crate::response::identity_only")]
    pub metadata: ObjectMeta,
    /// The spec as raw JSON.
    #[serde(default)]
    pub spec: Value,
    /// The status as raw JSON.
    #[serde(default)]
    pub status: Value,
}

impl ObservedPolicy {
    /// Returns the namespace, which is never empty for an object from the API server.
    pub fn namespace(&self) -> &str {
        self.metadata.namespace.as_deref().unwrap_or_default()
    }

    /// Returns the name, which is never empty for an object from the API server.
    pub fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    /// Returns the generation, which the API server increments whenever the spec changes.
    pub fn generation(&self) -> i64 {
        self.metadata.generation.unwrap_or_default()
    }

    /// Returns the parsed status. A status that cannot be parsed is treated as empty, so it gets
    /// rewritten.
    pub fn status(&self) -> LockPolicyStatus {
        serde_json::from_value(self.status.clone()).unwrap_or_default()
    }

    /// Returns the document that sidecars read. It omits the fields that can change without a
    /// change to the spec, such as the status.
    pub fn document(&self) -> Value {
        json!({
            "apiVersion": names::API_VERSION,
            "kind": names::KIND,
            "metadata": {
                "name": self.name(),
                "namespace": self.namespace(),
                "generation": self.generation(),
                "labels": {names::labels::MANAGED_BY: names::FIELD_MANAGER},
            },
            "spec": self.spec,
        })
    }
}

impl Observed for ObservedPolicy {
    type Cached = Self;

    fn into_cached(self) -> Option<Self> {
        Some(self)
    }
}

/// Parses and validates a raw policy.
///
/// # Errors
/// Returns all violations, joined into one message.
pub fn parse_policy(policy: &ObservedPolicy) -> Result<Arc<LockPolicy>, String> {
    match pawl_crds::validate(&policy.document()) {
        Ok(policy) => Ok(Arc::new(policy)),
        Err(violations) => {
            let messages: Vec<_> = violations.iter().map(ToString::to_string).collect();
            Err(messages.join("; "))
        }
    }
}
