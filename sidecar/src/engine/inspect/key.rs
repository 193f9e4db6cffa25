//! Inspects keys.

use std::rc::Rc;

use pawl_lock::{
    BackendToken, HoldId, Instant, Key, Owner,
    backend::{Holder, KeyInspection},
    slot::SlotView,
};

use crate::engine::{
    Engine, EngineError, HolderInfo, KeyInfo, LeaseId, LeaseSummary, MAX_LISTED, Policy,
    backend::PolicyBackend, calls::window::CallClass, state::EngineState,
};

impl Engine {
    /// Returns the holders and waiters of a key. If a lease of this sidecar holds the key, the
    /// result comes from local state. Otherwise the backend is queried.
    ///
    /// # Errors
    /// Returns [`EngineError::KeyNotAllowed`], [`EngineError::Backend`],
    /// [`EngineError::LimitReached`], [`EngineError::Overloaded`],
    /// [`EngineError::PolicyRefused`] or [`EngineError::PolicyDraining`].
    pub async fn inspect(&self, policy: &Policy, key: &Key) -> Result<KeyInfo, EngineError> {
        self.inspect_as(CallClass::New, policy, key).await
    }

    /// Like [`Self::inspect`], for a request that has been admitted. Refusing it now would waste
    /// the calls that it has already made.
    pub(crate) async fn inspect_admitted(
        &self,
        policy: &Policy,
        key: &Key,
    ) -> Result<KeyInfo, EngineError> {
        self.inspect_as(CallClass::Admitted, policy, key).await
    }

    async fn inspect_as(
        &self,
        class: CallClass,
        policy: &Policy,
        key: &Key,
    ) -> Result<KeyInfo, EngineError> {
        // A policy that is removed or moving still has its leases.
        let now = self.clock().now();
        if let Some(backend) = policy.backend() {
            backend.settings().check_key_or_base_allowed(key)?;
            if let Some(info) = self.state().local_key_info(now, &backend, key) {
                return Ok(info);
            }
        }

        let backend = policy.serving_backend()?;
        let view = self.state().slot_view(now, &backend, key);
        let inspection = self.query(&backend.client, class).inspect(key).await?;
        Ok(remote_key_info(&backend, view.as_ref(), inspection))
    }

    /// Returns the backend's view of a key that a lease of this sidecar holds, without this
    /// sidecar's holds. Returns `None` if no lease does, or if the backend fails.
    pub async fn inspect_others_of_local_key(
        &self,
        policy: &Policy,
        key: &Key,
    ) -> Option<KeyInspection> {
        let backend = policy.serving_backend().ok()?;
        self.state()
            .local_key_info(self.clock().now(), &backend, key)?;

        let own_holds = self.state().holds_of(&backend, key);
        let inspection = self
            .query(&backend.client, CallClass::New)
            .inspect(key)
            .await;

        let mut inspection = inspection.ok()?;
        for hold in own_holds {
            remove_own_hold(&mut inspection.holders, hold, &self.state().identity);
        }
        Some(inspection)
    }
}

/// Removes the holder that stands for a hold of this sidecar, given its token before the read.
///
/// Postgres reports no ids. There, the hold is the one on this host with that token, or else with
/// the next larger one, because a shared hold gets a new token for each lease.
fn remove_own_hold(holders: &mut Vec<Holder>, (id, token): (HoldId, BackendToken), host: &Owner) {
    let may_be_own = |holder: &Holder| match holder.id {
        Some(reported) => reported == id,
        None => holder.token >= Some(token) && holder.host.as_ref().is_none_or(|it| it == host),
    };

    let candidates = holders.iter().enumerate().filter(|(_, it)| may_be_own(it));
    if let Some((position, _)) = candidates.min_by_key(|(_, holder)| holder.token) {
        holders.remove(position);
    }
}

/// Combines the backend's view of a key with that of its slot, if it has one.
pub(crate) fn remote_key_info(
    backend: &PolicyBackend,
    view: Option<&SlotView>,
    mut inspection: KeyInspection,
) -> KeyInfo {
    // A hold without a lease either keeps the key closed, or is only retained. A retained key
    // counts as free, because the next caller would get it immediately.
    let local_reason = view.and_then(|view| view.busy_reason);
    let is_retained = local_reason.is_none() && view.is_some_and(|view| view.is_held);
    if is_retained && inspection.holders.len() == 1 {
        inspection.holders.clear();
    }

    // If a holder may be idle, it is not certain that the key is in use: that sidecar may only be
    // retaining its hold, without a lease.
    let has_local_lease = view.is_some_and(|view| !view.leases.is_empty());
    let is_certain = has_local_lease || !inspection.holders.iter().any(|holder| holder.may_be_idle);
    let config = &backend.settings().slot_config;
    let reason = inspection.busy_reason(config.lock_delay, config.order);
    KeyInfo {
        reason: local_reason.or(reason),
        holder_count: inspection.holders.len(),
        holders: inspection
            .holders
            .into_iter()
            .map(HolderInfo::from)
            .collect(),
        waiters: inspection.waiters,
        local_waiters: view.map_or(0, |view| view.waiters),
        is_local: false,
        is_certain,
    }
}

impl EngineState {
    /// Returns the state of a key from local data, or `None` if no lease of this sidecar holds it.
    fn local_key_info(
        &self,
        now: Instant,
        backend: &Rc<PolicyBackend>,
        key: &Key,
    ) -> Option<KeyInfo> {
        let slots = || backend.slots_of(key);
        let entries = || slots().filter_map(|slot| self.slots.get(slot));
        let entry = entries().find(|entry| entry.usage.leases() > 0)?;
        let waiters = entries().map(|entry| entry.usage.waiters()).sum();

        let mut leases = slots().flat_map(|slot| self.lease_summaries(now, slot));
        let to_holder = |(_, lease): (LeaseId, LeaseSummary)| HolderInfo {
            owner: lease.owner,
            host: Some(self.identity.clone()),
            mode: lease.mode,
            token: Some(lease.token),
            held_for: Some(lease.held_for),
            expires_in: Some(lease.expires_in),
        };
        let holders: Vec<HolderInfo> = leases.by_ref().take(MAX_LISTED).map(to_holder).collect();

        (!holders.is_empty()).then(|| KeyInfo {
            reason: entry.slot.view(now).busy_reason,
            holder_count: holders.len() + leases.count(),
            holders,
            waiters,
            local_waiters: waiters,
            is_local: true,
            is_certain: true,
        })
    }

    /// Returns the id and the token of each hold that this sidecar has of a key.
    fn holds_of(&self, backend: &Rc<PolicyBackend>, key: &Key) -> Vec<(HoldId, BackendToken)> {
        let entries = backend.slots_of(key).filter_map(|id| self.slots.get(id));
        let holds = entries.filter_map(|entry| entry.slot.hold_id().zip(entry.slot.hold_token()));
        holds.collect()
    }

    /// Returns a snapshot of the key's slot, if it has one.
    pub(crate) fn slot_view(
        &self,
        now: Instant,
        backend: &PolicyBackend,
        key: &Key,
    ) -> Option<SlotView> {
        let slot = *backend.slots.by_key.borrow().get(key)?;
        Some(self.slots.get(slot)?.slot.view(now))
    }
}
