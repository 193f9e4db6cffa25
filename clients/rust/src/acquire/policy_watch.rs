//! Lets a campaign tell a deleted policy from a mistyped name.

use tracing::warn;

use crate::error::Error;

/// What the responses to one call have shown of its policy.
#[derive(Default)]
pub(crate) struct PolicyWatch {
    is_seen: bool,
    /// Whether the policy's current absence has been logged.
    has_warned: bool,
}

impl PolicyWatch {
    /// Records that the sidecar has the policy.
    pub(super) fn see(&mut self) {
        self.is_seen = true;
        self.has_warned = false;
    }

    /// Records a failure that only an existing policy can cause.
    pub(super) fn observe(&mut self, failure: &Error) {
        let is_moving = failure.code() == "policy_not_ready"
            && matches!(failure.reason(), Some("HeldBack" | "Draining"));
        if is_moving || failure.code().starts_with("backend_") {
            self.see();
        }
    }

    /// Returns whether an acquire was refused because its policy is deleted, as it is for a move,
    /// or is yet to come.
    pub(crate) fn is_missing(&self, refusal: &Error) -> bool {
        matches!(refusal, Error::Invalid { has_no_policies, .. } if *has_no_policies)
            || (self.is_seen && refusal.code() == "unknown_policy")
    }

    /// Logs a missing policy, once for each absence.
    pub(crate) fn warn(&mut self, keys: &[String], refusal: &Error) {
        if !std::mem::replace(&mut self.has_warned, true) {
            warn!(?keys, "{refusal}; waiting until the policy is created");
        }
    }
}
