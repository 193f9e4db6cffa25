//! Checks whether a policy can be delivered to sidecars.
//!
//! The API server has already validated the policy against the installed CRD. That CRD may come
//! from a different version than this operator, so the policy is validated again.

use std::sync::Arc;

use pawl_crds::{LockPolicy, MAX_DOCUMENT_BYTES};

use super::{ObservedPolicy, observed::parse_policy};

/// Parses and validates a policy, and checks that it is small enough for sidecars to read.
///
/// # Errors
/// Returns the reason why the policy cannot be delivered. Sidecars then keep the last valid
/// version.
pub fn validate(policy: &ObservedPolicy) -> Result<Arc<LockPolicy>, String> {
    let parsed = parse_policy(policy)?;
    if policy.document().to_string().len() > MAX_DOCUMENT_BYTES {
        return Err(format!(
            "the policy exceeds the sidecar's limit of {MAX_DOCUMENT_BYTES} bytes: remove entries \
             from keys.allow"
        ));
    }

    Ok(parsed)
}
