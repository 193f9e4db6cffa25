//! Decides whether a policy can be delivered to sidecars now, or has to wait because an earlier
//! version may still be in use at another location (invariant: One backend for each key). It makes
//! no difference whether the policy was edited or recreated, or what its purpose is.
//!
//! A policy that has to wait is *held back*, and sidecars get its
//! [withdrawal](super::render::withdrawal) instead.

use std::time::Duration;

use pawl_crds::{ApiDuration, StorageLocation};
use pawl_lock::Instant;

use super::record::LocationRecord;

/// What a held-back policy is waiting for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MoveWait {
    /// The names of the pods that may still use the earlier version.
    pub pods: Vec<String>,
    /// The names of the pods that the operator does not watch, and that have to end.
    pub unwatched_pods: Vec<String>,
    /// The time remaining until the leases of terminated sidecars have expired.
    pub remaining: Duration,
    /// The longest ttl of a lease at the old location, if it is known.
    pub max_ttl: Option<ApiDuration>,
}

/// What may still hold leases under earlier versions of a policy.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PossibleHolders {
    /// The pods whose sidecar has not confirmed that it has read the withdrawal and has no lease
    /// left. Even one that lists no policy may be about to read an earlier version.
    pub unconfirmed: Vec<String>,
    /// The pods whose sidecar reports another version of the policy.
    pub using_other_version: Vec<String>,
    /// When the last sidecar that may have left leases behind has exited, or will have. It is never
    /// before this leader first listed the pods.
    pub last_exit: Instant,
    /// The pods that the operator does not watch, or `None` until they have been listed after the
    /// withdrawal.
    pub unwatched: Option<UnwatchedHolders>,
}

/// The pods that may have mounted an earlier version, and that the operator does not poll.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnwatchedHolders {
    /// The names of those that still run.
    pub pods: Vec<String>,
    /// When the last of the others has exited, or will have.
    pub last_exit: Instant,
}

/// Returns what a policy that stores its keys at `location` has to wait for, or `None` if it may be
/// delivered. `earlier` describes the last version that was delivered, and `is_withdrawn` says
/// whether the mounted ConfigMap has the policy's withdrawal.
pub fn required_wait(
    location: &StorageLocation,
    earlier: Option<&LocationRecord>,
    is_withdrawn: bool,
    holders: PossibleHolders,
    now: Instant,
) -> Option<MoveWait> {
    let Some(earlier) = earlier else {
        // If both ConfigMaps are gone, only the sidecars' reports can reveal an earlier version.
        return (!holders.using_other_version.is_empty()).then_some(MoveWait {
            pods: holders.using_other_version,
            unwatched_pods: Vec::new(),
            remaining: Duration::ZERO,
            max_ttl: None,
        });
    };
    if !earlier.location.is_moved_by(location) {
        return None;
    }

    // Until the pods have been listed, an unwatched one may be exiting right now.
    let unwatched = holders.unwatched.unwrap_or(UnwatchedHolders {
        pods: Vec::new(),
        last_exit: now,
    });
    let last_exit = holders.last_exit.max(unwatched.last_exit);
    let expiry = last_exit.saturating_add(earlier.max_ttl.as_std());
    let wait = MoveWait {
        pods: holders.unconfirmed,
        unwatched_pods: unwatched.pods,
        remaining: expiry.saturating_since(now),
        max_ttl: Some(earlier.max_ttl),
    };

    // Until the withdrawal is in place, a new pod can still mount the earlier version.
    let has_pods = !wait.pods.is_empty() || !wait.unwatched_pods.is_empty();
    let is_over = is_withdrawn && !has_pods && wait.remaining.is_zero();
    (!is_over).then_some(wait)
}

#[cfg(test)]
mod tests;
