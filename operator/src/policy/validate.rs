//! Checks whether a policy can be delivered to sidecars.
//!
//! The API server has validated it against the CRD that is installed. That version may differ from this program's, so
//! the policy is validated again.

use pawl_crds::{BackendKind, MAX_DOCUMENT_BYTES};

use super::{ObservedPolicy, observed::parse_policy};

/// The result of the validation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Validated {
    /// The policy's backend; none if the policy is invalid.
    pub backend: Option<BackendKind>,
    /// Why the policy is not delivered. Sidecars keep the last good version.
    pub fault: Option<String>,
}

/// Validates a policy.
pub fn validate(policy: &ObservedPolicy) -> Validated {
    match parse_policy(policy) {
        Ok(parsed) => {
            let rendered = serde_json::to_string(&policy.document()).unwrap_or_default();
            let fault = (rendered.len() > MAX_DOCUMENT_BYTES).then(|| {
                format!("the policy is longer than the {MAX_DOCUMENT_BYTES} bytes that sidecars read: remove entries from keys.allow")
            });
            Validated {
                backend: parsed.spec.backend.chosen().map(pawl_crds::Chosen::kind),
                fault,
            }
        }
        Err(fault) => Validated {
            backend: None,
            fault: Some(fault),
        },
    }
}
