//! Tracks where each served policy stores its keys, and decides what happens to a file that *moves*
//! them to another server or scope (invariant: One backend for each key).
//!
//! - The operator withdraws a policy before it moves it. A sidecar that has missed the withdrawal
//!   is the last one at the old location, so it leaves that location and then follows.
//! - Without an operator, other sidecars read the same change at a different time. A policy
//!   therefore moves only if its file is removed first, and once its leases have ended.

use std::collections::{BTreeMap, BTreeSet};

use pawl_crds::conditions::reasons;
use pawl_lock::PolicyName;

use super::LoadedPolicy;
use crate::engine::{ApplyResult, PolicyFileError};

/// Tells the user of a sidecar without an operator how to move a policy safely.
const STANDALONE_HINT: &str = "to move it without an operator, suspend the jobs that are done and \
    could run again, because their marks stay behind; then remove the policy file on every \
    machine, wait until no sidecar lists the policy in /status, wait for the largest lease.maxTtl \
    that it has had, and only then write the new file (see docs/move-a-policy.md)";

/// The version of each policy that the engine last accepted.
#[derive(Debug, Default)]
pub(super) struct ServedPolicies {
    policies: BTreeMap<PolicyName, ServedPolicy>,
    /// The files whose policy is waiting for a removed policy with the same name to finish
    /// draining.
    waiting_files: BTreeSet<String>,
}

#[derive(Debug)]
struct ServedPolicy {
    policy: LoadedPolicy,
    /// Whether the policy's file is gone. The policy may still have leases.
    is_removed: bool,
}

impl ServedPolicies {
    /// Returns whether any policy is waiting for its predecessor to finish draining.
    pub(super) fn has_waiting_files(&self) -> bool {
        !self.waiting_files.is_empty()
    }

    /// Forgets removed policies that have drained. `is_known` returns whether the engine still has
    /// a policy, which it does as long as the policy has a lease, a hold or a backend call.
    pub(super) fn forget_drained(&mut self, is_known: impl Fn(&PolicyName) -> bool) {
        self.policies
            .retain(|name, served| !served.is_removed || is_known(name));
    }

    /// Undoes the moves in `selected` that are forbidden or have to wait, and returns an error for
    /// each by file name.
    ///
    /// A policy that must not move is replaced by its served version. If that version has been
    /// removed, or if the operator has moved the policy, the new one is left out and has to wait
    /// until the served one has drained. Files that no longer wait are added to `changed`.
    pub(super) fn block_moves(
        &mut self,
        selected: &mut BTreeMap<PolicyName, LoadedPolicy>,
        changed: &mut Vec<String>,
    ) -> BTreeMap<String, PolicyFileError> {
        let mut errors = BTreeMap::new();
        let mut waiting = BTreeSet::new();

        selected.retain(|name, next| {
            let Some(last) = self.policies.get(name) else {
                return true;
            };
            let Some((reason, message)) = obstacle(&last.policy, next) else {
                return true;
            };
            let keeps_last = !last.is_removed && !next.settings.is_from_operator;

            let origin = &next.settings.origin;
            let file = origin.file.clone();
            let error = PolicyFileError {
                file: file.clone(),
                hash: origin.hash.clone(),
                generation: origin.generation,
                intended_policy: Some(name.clone()),
                policy: keeps_last.then(|| name.to_string()),
                reason,
                message,
            };
            errors.insert(file.clone(), error);

            if keeps_last {
                *next = last.policy.clone();
            } else {
                waiting.insert(file);
            }
            keeps_last
        });

        changed.extend(self.waiting_files.difference(&waiting).cloned());
        self.waiting_files = waiting;
        errors
    }

    /// Records which policies the engine accepted, and which were removed.
    pub(super) fn record_applied(
        &mut self,
        selected: BTreeMap<PolicyName, LoadedPolicy>,
        applied: &BTreeMap<PolicyName, ApplyResult>,
    ) {
        for (name, served) in &mut self.policies {
            served.is_removed = !selected.contains_key(name);
        }

        for (name, policy) in selected {
            match applied.get(&name) {
                Some(ApplyResult::Serving) => {
                    let is_removed = false;
                    self.policies
                        .insert(name, ServedPolicy { policy, is_removed });
                }
                // A refused policy has no open backend, so there is no location to protect.
                Some(ApplyResult::Refused(_)) => drop(self.policies.remove(&name)),
                Some(ApplyResult::KeptPrevious(_)) | None => {}
            }
        }
    }
}

/// Returns the reason and the message of what keeps `next` from replacing `last` now, if anything.
fn obstacle(last: &LoadedPolicy, next: &LoadedPolicy) -> Option<(&'static str, String)> {
    let (old, new) = (&last.settings.backend, &next.settings.backend);
    if old.has_same_location(new) {
        return None;
    }
    if next.settings.is_from_operator {
        let message = "the policy has moved, and leases at its old location have not expired yet";
        return Some((reasons::HELD_BACK, message.to_owned()));
    }

    let field = if old.namespace != new.namespace {
        "metadata.namespace"
    } else if old.scope != new.scope {
        "spec.keys.prefix"
    } else {
        "spec.backend"
    };
    let message = format!(
        "{field}: the change moves the policy's locks, and sidecars read it at different times, so \
         a key could have two holders; {STANDALONE_HINT}"
    );
    Some((reasons::BACKEND_MOVED, message))
}
