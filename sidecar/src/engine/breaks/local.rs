//! Breaks a lease: ends it at the request of somebody other than its owner, to free its key.

use std::rc::Rc;

use pawl_lock::{FencingToken, Instant, Key, LossReason, breaks::BrokenLease, slot::SlotEvent};

use crate::engine::{
    Engine, EngineError, LeaseId, Policy, backend::PolicyBackend, state::EngineState,
};

impl Engine {
    /// Ends the lease that holds `key` with `token`, together with its other keys. `note` says why,
    /// and appears in the log and in the owner's `lost` event.
    ///
    /// The owner is notified, but may hang. So the keys stay closed until the last expiry that was
    /// reported to it, and then for the lock delay (invariant: Reported expiries are binding).
    ///
    /// # Errors
    /// Returns [`EngineError::NoLease`] if no lease of this sidecar holds the key,
    /// [`EngineError::OtherLease`] if none of them has this token, and
    /// [`EngineError::KeyNotAllowed`].
    pub fn break_lease(
        &self,
        policy: &Policy,
        key: &Key,
        token: FencingToken,
        note: &str,
    ) -> Result<BrokenLease, EngineError> {
        let no_lease = || EngineError::NoLease { key: key.clone() };
        let backend = policy.backend().ok_or_else(no_lease)?;
        backend.settings().check_key_or_base_allowed(key)?;

        let now = self.clock().now();
        self.state().break_lease(now, &backend, key, token, note)
    }

    /// Returns why a lease was broken, for as long as its loss is remembered.
    pub(crate) fn break_note(&self, id: &LeaseId) -> Option<String> {
        self.state().leases.ended.break_note(id).map(str::to_owned)
    }
}

impl EngineState {
    /// Implements [`Engine::break_lease`], also for the request of another sidecar.
    pub(crate) fn break_lease(
        &mut self,
        now: Instant,
        backend: &Rc<PolicyBackend>,
        key: &Key,
        token: FencingToken,
        note: &str,
    ) -> Result<BrokenLease, EngineError> {
        let leases_of = |slot| self.lease_summaries(now, slot).map(move |it| (slot, it));
        let leases: Vec<_> = backend.slots_of(key).flat_map(leases_of).collect();
        if leases.is_empty() {
            return Err(EngineError::NoLease { key: key.clone() });
        }
        let found = leases
            .into_iter()
            .find(|(_, (_, lease))| lease.token == token);
        let Some((slot, (id, lease))) = found else {
            return Err(EngineError::OtherLease {
                key: key.clone(),
                token,
                leases: Vec::new(),
                omitted: 0,
            });
        };

        tracing::warn!(
            policy = %backend.settings().name,
            key = self.leases.history.format_key(key),
            owner = lease.owner.as_str(),
            token = token.get(),
            reason = note,
            "breaking a lease on request"
        );
        let reason = LossReason::Broken;
        self.push_lease_event(&id, |lease| SlotEvent::Revoke { lease, reason })?;
        self.settle(now);
        self.leases.ended.set_break_note(id, note);

        let entry = self.slots.get(slot);
        let closed_until = entry.map_or(now, |entry| entry.slot.closed_until());
        Ok(BrokenLease {
            owner: lease.owner,
            free_in: closed_until.saturating_since(now),
        })
    }
}
