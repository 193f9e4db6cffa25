//! Reports whether the application leads its group of pods.

use pawl_crds::LeaderKey;
use pawl_lock::{FencingToken, lease::LockMode};

use crate::engine::Engine;

impl Engine {
    /// Returns the token of the exclusive lease of this key, if the application has one that is
    /// valid now (invariant: Local deadlines). This does not count as owner activity.
    pub fn leader_token(&self, leader: &LeaderKey) -> Option<FencingToken> {
        let state = self.state();
        // This also finds a policy that was removed, whose leases are still renewed.
        let backend = state.policies.get(&leader.policy)?.backend()?;

        // An exclusive lease is the only one of its key.
        let now = self.clock().now();
        let mut slots = backend.slots_of(&leader.key);
        let (_, lease) = slots.find_map(|slot| state.lease_summaries(now, slot).next())?;
        (lease.mode == LockMode::Exclusive).then_some(lease.token)
    }
}
