//! Decides whether sidecars may have a policy now, or have to wait because an earlier policy of the same name may
//! still be in use at another server (law 12 in `ARCHITECTURE.md`).

use std::time::Duration;

use pawl_crds::{ApiDuration, Purpose, StorageLocation};

use super::record::Record;

/// The decision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Handover {
    /// Sidecars may have the policy.
    Allowed,
    /// Sidecars may have the policy later.
    Wait(Wait),
    /// Sidecars must never have it: the edit would move the keys of a policy for `Correctness`. The API server
    /// refuses such edits, unless an older version of the CRD is installed.
    Forbidden(String),
}

/// The condition for a policy that has to wait.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Wait {
    /// Names of the pods that still use the earlier policy, or do not answer.
    pub pods: Vec<String>,
    /// Time until the leases of ended pods have expired.
    pub left: Duration,
    /// The longest ttl of the earlier policy: how long a lease can outlive its pod.
    pub max_ttl: ApiDuration,
}

/// The pods that may hold leases of a policy of this name.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Holders {
    /// Pods whose sidecar reports a policy of this name.
    pub using: Vec<String>,
    /// Pods whose sidecar does not answer.
    pub unresponsive: Vec<String>,
    /// Time since the last such pod ended, but at most since the pods were first listed.
    pub quiet: Duration,
}

impl Holders {
    /// The wait until no lease of the earlier policy can exist; none if that is so already.
    pub fn wait(&self, max_ttl: ApiDuration) -> Option<Wait> {
        let mut pods = [self.using.as_slice(), &self.unresponsive].concat();
        pods.sort();
        let left = max_ttl.as_std().saturating_sub(self.quiet);
        (!pods.is_empty() || !left.is_zero()).then_some(Wait {
            pods,
            left,
            max_ttl,
        })
    }
}

/// Decides for the policy with this `uid`, which keeps its keys at `place`. `earlier` is the last policy of the same
/// name that sidecars were given.
pub fn decide(
    uid: &str,
    place: &StorageLocation,
    earlier: Option<&Record>,
    holders: &Holders,
) -> Handover {
    let Some(earlier) = earlier else {
        // There are no records of policies for `Efficiency`, but their sidecars still report them.
        return if place.purpose == Purpose::Correctness && !holders.using.is_empty() {
            Handover::Wait(Wait {
                pods: holders.using.clone(),
                left: Duration::ZERO,
                max_ttl: ApiDuration::default(),
            })
        } else {
            Handover::Allowed
        };
    };
    let forbidden = earlier.place.as_ref().map(|earlier| earlier.forbids(place));
    if forbidden.as_ref().is_some_and(Vec::is_empty) {
        return Handover::Allowed;
    }
    if earlier.uid == uid {
        let texts = forbidden.iter().flatten().map(ToString::to_string);
        let text = texts.collect::<Vec<_>>().join("; ");
        return if text.is_empty() {
            Handover::Allowed
        } else {
            Handover::Forbidden(text)
        };
    }
    match holders.wait(earlier.max_ttl) {
        Some(wait) => Handover::Wait(wait),
        None => Handover::Allowed,
    }
}

#[cfg(test)]
mod tests;
