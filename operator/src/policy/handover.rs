//! Decides whether a policy can be delivered to sidecars now, or has to wait because an earlier
//! policy with the same name may still be in use on another server (invariant: One backend for each
//! key).
//!
//! In the operator, a *handover* is this transition from a policy to its successor, not the
//! handover of a key to a waiter. A policy that has to wait is *held back*.

use std::time::Duration;

use pawl_crds::{ApiDuration, Purpose, StorageLocation};

use super::record::LocationRecord;

/// Whether and when a policy may be delivered to sidecars.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HandoverDecision {
    /// The policy may be delivered now.
    Allowed,
    /// The policy must wait until the earlier policy is no longer in use.
    Wait(HandoverWait),
    /// This version must never be delivered, because the edit would move the keys of a
    /// `Correctness` policy. The string lists the violations. The API server rejects such edits
    /// itself, unless an older version of the CRD is installed.
    Forbidden(String),
}

/// What a held-back policy is waiting for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HandoverWait {
    /// The names of the pods that still use the earlier policy or do not respond.
    pub pods: Vec<String>,
    /// The time remaining until the leases of terminated pods have expired.
    pub remaining: Duration,
    /// The maximum ttl of the earlier policy, which is how long a lease can outlive its pod.
    pub max_ttl: ApiDuration,
}

/// The pods that may hold leases under any policy with a given name.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PossibleHolders {
    /// The pods whose sidecar reports a policy with that name.
    pub using_policy: Vec<String>,
    /// The pods whose sidecar does not respond, or is behind and may have read the policy since its
    /// last report.
    pub unresponsive: Vec<String>,
    /// The time since the last possible holder terminated. It never exceeds the time since this
    /// leader first listed the pods.
    pub since_last_exit: Duration,
}

impl PossibleHolders {
    /// Returns the pods and the time to wait for before every lease of the earlier policy has
    /// ended, or `None` if no such lease can exist any more.
    pub fn required_wait(&self, max_ttl: ApiDuration) -> Option<HandoverWait> {
        let mut pods = [self.using_policy.as_slice(), &self.unresponsive].concat();
        pods.sort();

        let remaining = max_ttl.as_std().saturating_sub(self.since_last_exit);
        (!pods.is_empty() || !remaining.is_zero()).then_some(HandoverWait {
            pods,
            remaining,
            max_ttl,
        })
    }
}

/// Decides whether the policy with this `uid`, which stores its keys at `location`, may be
/// delivered. `earlier` describes the last policy with the same name that was delivered.
pub fn decide(
    uid: &str,
    location: &StorageLocation,
    earlier: Option<&LocationRecord>,
    holders: &PossibleHolders,
) -> HandoverDecision {
    let Some(earlier) = earlier else {
        // `Efficiency` policies leave no location record, so only the reports of the sidecars can
        // reveal that such a policy is still in use.
        return if location.purpose == Purpose::Correctness && !holders.using_policy.is_empty() {
            HandoverDecision::Wait(HandoverWait {
                pods: holders.using_policy.clone(),
                remaining: Duration::ZERO,
                max_ttl: ApiDuration::default(),
            })
        } else {
            HandoverDecision::Allowed
        };
    };

    let violations = earlier.location.change_violations(location);
    if violations.is_empty() {
        return HandoverDecision::Allowed;
    }

    // The policy was edited rather than recreated, so waiting would not help.
    if earlier.uid == uid {
        let messages: Vec<_> = violations.iter().map(ToString::to_string).collect();
        return HandoverDecision::Forbidden(messages.join("; "));
    }

    match holders.required_wait(earlier.max_ttl) {
        Some(wait) => HandoverDecision::Wait(wait),
        None => HandoverDecision::Allowed,
    }
}

#[cfg(test)]
mod tests;
