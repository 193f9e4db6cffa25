//! Decides which acquires and renewals go into the [history](crate::engine::leases::history).

use pawl_lock::Instant;

use crate::engine::{
    AcquireKeys, AcquireOptions, Engine, EngineError, LeaseId, LeaseInfo, Policy,
    leases::history::RecordedAcquire, state::EngineState,
};

/// A lease that is younger than its ttl divided by this is not due for a renewal of its own.
const MIN_RENEWAL_AGE_DIVISOR: u32 = 4;

impl Engine {
    /// Returns what the history needs to know of an acquire, if it is a run or has a listed key.
    pub(crate) fn describe_acquire(
        &self,
        policy: &Policy,
        keys: &AcquireKeys,
        options: &AcquireOptions,
    ) -> Option<Box<RecordedAcquire>> {
        let settings = policy.settings();
        let is_listed = keys.as_slice().iter().any(|key| settings.logs(key));
        if !is_listed && options.once.is_none() {
            return None;
        }

        let owner = options.owner.clone();
        Some(Box::new(RecordedAcquire {
            policy: settings.name.clone(),
            keys: keys.as_slice().to_vec(),
            owner: owner.unwrap_or_else(|| self.state().identity.clone()),
            occurrence: options.once.as_ref().map(|once| once.occurrence.clone()),
            skips_if_held: options.skips_if_held,
            is_listed,
            started_at: self.clock().now(),
        }))
    }

    /// Records the lease that an acquire got, if it has a listed key.
    pub(crate) fn record_granted(&self, acquire: &RecordedAcquire, granted: &LeaseInfo) {
        let leases = &mut self.state().leases;
        if acquire.is_listed
            && let Ok(lease) = leases.get_mut(&granted.lease_id)
        {
            lease.history.is_listed = true;
            leases.record_start(self.clock().now(), &granted.lease_id, |_| true);
        }
    }

    /// Records that an acquire got no lease. `error` is `None` if its caller has left.
    pub(crate) fn record_refused(&self, acquire: &RecordedAcquire, error: Option<&EngineError>) {
        let now = self.clock().now();
        let mut state = self.state();
        let backend = state.policies.get(&acquire.policy);
        let backend = backend.and_then(|policy| policy.backend());
        let history = &mut state.leases.history;
        history.record_refusal(now, acquire, error, backend.as_deref());
    }
}

impl EngineState {
    /// Records the start of a lease whose hold was renewed, or failed to be. A hold that serves
    /// many short leases is renewed during some of them, which does not make those long.
    pub(crate) fn record_hold_renewal(&mut self, now: Instant, id: &LeaseId) {
        self.leases.record_start(now, id, |lease| {
            let age = now.saturating_since(lease.granted_instant);
            age >= lease.ttl.as_duration() / MIN_RENEWAL_AGE_DIVISOR
        });
    }
}
