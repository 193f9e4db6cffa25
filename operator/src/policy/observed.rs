//! LockPolicies as the API server stores them.

use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use pawl_crds::{LockPolicy, LockPolicyStatus, names};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// A policy as stored by the API server. It is not validated, because the CRD that is installed may be older or newer
/// than this program.
#[derive(Resource, Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[resource(inherit = LockPolicy)]
pub struct ObservedPolicy {
    /// The object's metadata.
    pub metadata: ObjectMeta,
    /// The spec as raw JSON.
    #[serde(default)]
    pub spec: Value,
    /// The status as raw JSON.
    #[serde(default)]
    pub status: Value,
}

impl ObservedPolicy {
    /// The namespace; never empty in objects of an API server.
    pub fn namespace(&self) -> &str {
        self.metadata.namespace.as_deref().unwrap_or_default()
    }

    /// The name; never empty in objects of an API server.
    pub fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    /// The generation, which the API server increments with each change of the spec.
    pub fn generation(&self) -> i64 {
        self.metadata.generation.unwrap_or_default()
    }

    /// The status. One that cannot be parsed counts as empty and is written again.
    pub fn status(&self) -> LockPolicyStatus {
        serde_json::from_value(self.status.clone()).unwrap_or_default()
    }

    /// The document that sidecars read. It leaves out the fields that change while the spec does not, such as the
    /// status.
    pub fn document(&self) -> Value {
        json!({
            "apiVersion": names::API_VERSION,
            "kind": names::KIND,
            "metadata": {
                "name": self.name(),
                "namespace": self.namespace(),
                "generation": self.generation(),
            },
            "spec": self.spec,
        })
    }
}

/// Parses and validates a raw policy.
///
/// # Errors
/// All violations in one text.
pub fn parse_policy(policy: &ObservedPolicy) -> Result<Arc<LockPolicy>, String> {
    match pawl_crds::validate(&policy.document()) {
        Ok(policy) => Ok(Arc::new(policy)),
        Err(violations) => {
            let texts: Vec<_> = violations.iter().map(ToString::to_string).collect();
            Err(texts.join("; "))
        }
    }
}
