//! Reports the state of a lease to its owner. Each of these operations counts as owner activity for
//! the idle limit.

use pawl_kit::clock::Clock;
use pawl_lock::{Instant, LeaseRef, LossReason, slot::SlotEvent};

use crate::engine::{
    AttachGuard, Engine, EngineError, LeaseEvent, LeaseEvents, LeaseId, LeaseInfo,
    state::{EngineState, lease_table::Lease, slots::Slots},
};

impl Engine {
    /// Returns the current state of a lease. This counts as owner activity.
    ///
    /// # Errors
    /// Returns [`EngineError::UnknownLease`], [`EngineError::Lost`] or [`EngineError::Released`] if
    /// the lease is not active.
    pub fn lease(&self, id: &LeaseId) -> Result<LeaseInfo, EngineError> {
        let now = self.clock().now();
        self.state().touch(now, id)
    }

    /// Subscribes to the events of a lease. To get the state that precedes the first event, call
    /// [`Engine::get_lease`] without awaiting in between.
    ///
    /// # Errors
    /// Returns the same errors as [`Engine::get_lease`].
    pub fn subscribe(&self, id: &LeaseId) -> Result<LeaseEvents, EngineError> {
        let now = self.clock().now();
        let mut state = self.state();
        state.for_keys(id, SlotEvent::Touch)?;
        state.settle(now);

        let changes = state.leases.get_mut(id)?.changes.get_or_insert_default();
        Ok(LeaseEvents(changes.subscribe()))
    }

    /// Records that the owner of a lease has opened a stream, which suspends the idle limit until
    /// the guard is dropped. A lease may have several streams at once.
    ///
    /// # Errors
    /// Returns the same errors as [`Engine::get_lease`].
    pub fn attach(&self, id: &LeaseId) -> Result<AttachGuard, EngineError> {
        let now = self.clock().now();
        self.state().attach(now, id, true)?;
        Ok(AttachGuard::new(self.clone(), *id))
    }
}

impl Lease {
    /// Builds the snapshot for the owner, and records its deadline as the reported expiry
    /// (invariant: Reported expiries are binding). Returns `None` if any key is lost.
    pub(crate) fn promise(
        &self,
        now: Instant,
        lease_id: LeaseId,
        slots: &mut Slots,
        clock: &Clock,
    ) -> Option<LeaseInfo> {
        let belief = slots.belief(now, &self.keys)?;
        slots.promise(&self.keys, belief.deadline);

        Some(LeaseInfo {
            lease_id,
            policy: self.service.settings.borrow().name.clone(),
            grants: self.keys.grants(),
            owner: self.owner.clone(),
            mode: self.mode,
            renew: self.renew,
            ttl: self.ttl,
            is_uncertain: belief.is_uncertain,
            deadline: belief.deadline,
            valid_until: clock.wall_at(belief.deadline.instant()),
            granted_at: self.granted_at,
            held_for: now.saturating_since(self.granted),
        })
    }
}

impl EngineState {
    /// Records owner activity on a lease, and returns its state at `now`.
    pub(crate) fn touch(&mut self, now: Instant, id: &LeaseId) -> Result<LeaseInfo, EngineError> {
        self.for_keys(id, SlotEvent::Touch)?;
        self.settle(now);
        self.info(now, id)
    }

    /// Queues an event for the slot of each key of a lease.
    pub(crate) fn for_keys(
        &mut self,
        id: &LeaseId,
        event: impl Fn(LeaseRef) -> SlotEvent,
    ) -> Result<(), EngineError> {
        let lease = self.leases.get(id)?;
        for leased in lease.keys.as_slice() {
            self.slots.push(leased.slot, event(leased.lease));
        }
        Ok(())
    }

    /// Returns the state of a lease. The caller must have called [`Self::settle`] with the same
    /// `now`.
    pub(crate) fn info(&mut self, now: Instant, id: &LeaseId) -> Result<LeaseInfo, EngineError> {
        let reason = LossReason::Expired;
        let info = self
            .leases
            .get(id)?
            .promise(now, *id, &mut self.slots, &self.clock);
        info.ok_or(EngineError::Lost { reason })
    }

    /// Sends the current state of a lease to its subscribers.
    pub(crate) fn publish(&mut self, now: Instant, id: LeaseId) {
        let Ok(lease) = self.leases.get(&id) else {
            return;
        };
        let Some(changes) = &lease.changes else {
            return;
        };
        let Some(belief) = self.slots.belief(now, &lease.keys) else {
            return;
        };

        let deadline = belief.deadline;
        if lease.attached > 0 {
            self.slots.promise(&lease.keys, deadline);
        }

        changes.send_replace(Some(if belief.is_uncertain {
            LeaseEvent::Uncertain { deadline }
        } else {
            LeaseEvent::Renewed { deadline }
        }));
    }

    /// Records that a stream of the lease's owner was opened or closed. The slots are notified only
    /// when the first stream opens or the last one closes.
    pub(crate) fn attach(
        &mut self,
        now: Instant,
        id: &LeaseId,
        is_opened: bool,
    ) -> Result<(), EngineError> {
        let lease = self.leases.get_mut(id)?;
        let before = lease.attached;
        lease.attached = if is_opened {
            before + 1
        } else {
            before.saturating_sub(1)
        };

        let is_attached = lease.attached > 0;
        if (before > 0) != is_attached {
            self.for_keys(id, |lease| SlotEvent::Attach { lease, is_attached })?;
            self.settle(now);
        }

        self.leases.get(id).map(|_| ())
    }
}
