//! The place of each served policy's keys. A policy for `Correctness` does not move while leases of it may live.
//!
//! Other sidecars read the same change at another time. If a policy moved at once, one key could have two holders, one
//! at each server.

use std::collections::{BTreeMap, BTreeSet};

use pawl_crds::{Purpose, conditions::reasons};
use pawl_lock::PolicyName;

use super::Loaded;
use crate::engine::{Applied, PolicyFileError};

const WITHOUT_OPERATOR: &str =
    "without an operator, take the file away until no sidecar shows the policy in /status";

/// The policies as the engine serves them.
#[derive(Debug, Default)]
pub(super) struct Served {
    policies: BTreeMap<PolicyName, Last>,
    /// Files whose policy waits until an earlier policy of the same name has ended.
    waiting: BTreeSet<String>,
}

#[derive(Debug)]
struct Last {
    policy: Loaded,
    /// Its file is gone, and its leases may live.
    is_removed: bool,
}

impl Served {
    /// Whether a policy waits for an earlier one to end.
    pub(super) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Forgets removed policies that have no lease, hold or call left.
    pub(super) fn forget_ended(&mut self, is_known: impl Fn(&PolicyName) -> bool) {
        self.policies
            .retain(|name, last| !last.is_removed || is_known(name));
    }

    /// Replaces each policy that would move by the policy as it was. If the earlier one was removed already, the new
    /// one waits. Returns the faults by file. A file that no longer waits counts as changed.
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

    /// Updates the policies after the engine has applied them.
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
                // It has no open backend.
                Some(Applied::Refused(_)) => drop(self.policies.remove(&name)),
                Some(Applied::Kept(_)) | None => {}
            }
        }
    }
}

/// The reason why `next` cannot be served after `last`, if there is one.
fn forbids(last: &Loaded, next: &Loaded) -> Vec<String> {
    let violations = last.place.forbids(&next.place);
    let mut forbidden: Vec<_> = violations.iter().map(ToString::to_string).collect();
    let is_correctness = [last, next]
        .iter()
        .any(|policy| policy.place.purpose == Purpose::Correctness);
    // The API server refuses a change of it, but a file can be changed.
    if is_correctness && last.settings.namespace != next.settings.namespace {
        forbidden.push(
            "metadata.namespace: must stay as it is with purpose Correctness, since keys are kept apart by it"
                .to_owned(),
        );
    }
    forbidden
}
