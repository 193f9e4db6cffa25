//! Tracks where each served policy stores its keys, and prevents a `Correctness` policy from moving
//! while it may still have leases.
//!
//! Other sidecars read the same change at a different time. If a policy moved immediately, one key
//! could have two holders, one at each server (invariant: One backend for each key).

use std::collections::{BTreeMap, BTreeSet};

use pawl_crds::{Purpose, conditions::reasons};
use pawl_lock::PolicyName;

use super::Loaded;
use crate::engine::{Applied, PolicyFileError};

const WITHOUT_OPERATOR: &str =
    "without an operator, take the file away until no sidecar shows the policy in /status";

/// The version of each policy that the engine last accepted.
#[derive(Debug, Default)]
pub(super) struct Served {
    policies: BTreeMap<PolicyName, Last>,
    /// The files whose policy is waiting for a removed policy with the same name to finish
    /// draining.
    waiting: BTreeSet<String>,
}

#[derive(Debug)]
struct Last {
    policy: Loaded,
    /// Whether the policy's file is gone. The policy may still have leases.
    is_removed: bool,
}

impl Served {
    /// Returns whether any policy is waiting for its predecessor to finish draining.
    pub(super) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Forgets removed policies that no longer have any lease, hold or backend call.
    pub(super) fn forget_ended(&mut self, is_known: impl Fn(&PolicyName) -> bool) {
        self.policies
            .retain(|name, last| !last.is_removed || is_known(name));
    }

    /// Undoes forbidden moves in `chosen`, and returns an error for each by file name.
    ///
    /// A policy that would move is replaced by its served version. If that version has already been
    /// removed, the new policy is left out and has to wait. Files that no longer wait are added to
    /// `changed`.
    pub(super) fn keep_places(
        &mut self,
        chosen: &mut BTreeMap<PolicyName, Loaded>,
        changed: &mut Vec<String>,
    ) -> BTreeMap<String, PolicyFileError> {
        let mut faults = BTreeMap::new();
        let mut waiting = BTreeSet::new();

        chosen.retain(|name, next| {
            let Some(last) = self.policies.get(name) else {
                return true;
            };
            let forbidden = forbids(&last.policy, next);
            if forbidden.is_empty() {
                return true;
            }

            let origin = &next.settings.origin;
            let file = origin.file.clone();
            let fault = PolicyFileError {
                file: file.clone(),
                hash: origin.hash.clone(),
                generation: origin.generation,
                intended: Some(name.clone()),
                policy: (!last.is_removed).then(|| name.to_string()),
                reason: reasons::BACKEND_MOVED,
                message: format!("{}; {WITHOUT_OPERATOR}", forbidden.join("; ")),
            };
            faults.insert(file.clone(), fault);

            if last.is_removed {
                waiting.insert(file);
            } else {
                *next = last.policy.clone();
            }
            !last.is_removed
        });

        changed.extend(self.waiting.difference(&waiting).cloned());
        self.waiting = waiting;
        faults
    }

    /// Records which policies the engine accepted, and which were removed.
    pub(super) fn note(
        &mut self,
        chosen: BTreeMap<PolicyName, Loaded>,
        applied: &BTreeMap<PolicyName, Applied>,
    ) {
        for (name, last) in &mut self.policies {
            last.is_removed = !chosen.contains_key(name);
        }

        for (name, policy) in chosen {
            match applied.get(&name) {
                Some(Applied::Serving | Applied::Switching) => {
                    let is_removed = false;
                    self.policies.insert(name, Last { policy, is_removed });
                }
                // A refused policy has no open backend, so there is no location to protect.
                Some(Applied::Refused(_)) => drop(self.policies.remove(&name)),
                Some(Applied::Kept(_)) | None => {}
            }
        }
    }
}

/// Returns the reasons why `next` must not replace `last`. The list is empty if the change is
/// allowed.
fn forbids(last: &Loaded, next: &Loaded) -> Vec<String> {
    let violations = last.place.forbids(&next.place);
    let mut forbidden: Vec<_> = violations.iter().map(ToString::to_string).collect();

    let is_correctness = [last, next]
        .iter()
        .any(|policy| policy.place.purpose == Purpose::Correctness);
    // The API server does not allow a namespace to change, but a file can be edited freely.
    if is_correctness && last.settings.namespace != next.settings.namespace {
        forbidden.push(
            "metadata.namespace: must stay as it is with purpose Correctness, since keys are kept apart by it"
                .to_owned(),
        );
    }
    forbidden
}
