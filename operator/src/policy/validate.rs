//! Checks whether a policy can be delivered to sidecars.
//!
//! The API server has validated it against the CRD that is installed. That version may differ from this program's, so
//! the policy is validated again.

use std::sync::Arc;

use pawl_crds::{LockPolicy, MAX_DOCUMENT_BYTES};

use super::{ObservedPolicy, observed::parse_policy};

/// Validates a policy.
///
/// # Errors
/// Why the policy is not delivered. Sidecars keep the last good version.
pub fn validate(policy: &ObservedPolicy) -> Result<Arc<LockPolicy>, String> {
    let parsed = parse_policy(policy)?;
    if policy.document().to_string().len() > MAX_DOCUMENT_BYTES {
        return Err(format!(
            "the policy is longer than the {MAX_DOCUMENT_BYTES} bytes that sidecars read: remove entries from keys.allow"
        ));
    }
    Ok(parsed)
}
