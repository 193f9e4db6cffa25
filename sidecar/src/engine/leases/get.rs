//! Reports the state of a lease to its owner. Each of these operations counts as owner activity,
//! and so restarts the lease's idle limit (`lease.idle`).

use std::time::Duration;

use pawl_kit::clock::Clock;
use pawl_lock::{Instant, LeaseRef, LossReason, slot::SlotEvent};

use super::table::{ActiveLease, LeaseRole};
use crate::engine::{
    Engine, EngineError, LeaseEvent, LeaseEvents, LeaseId, LeaseInfo, slots::SlotTable,
    state::EngineState,
};

impl Engine {
    /// Returns the current state of a lease. This counts as owner activity.
    ///
    /// # Errors
    /// Returns [`EngineError::UnknownLease`], [`EngineError::Lost`] or [`EngineError::Released`] if
    /// the lease is not active.
    pub fn get_lease(&self, id: &LeaseId) -> Result<LeaseInfo, EngineError> {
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
        state.push_lease_event(id, SlotEvent::Touch)?;
        state.settle(now);

        let events = state.leases.get_mut(id)?.events.get_or_insert_default();
        Ok(LeaseEvents(events.subscribe()))
    }

    /// Records that the owner of a lease has opened a stream, which suspends the idle limit until
    /// the guard is dropped. A lease may have several streams at once.
    ///
    /// An owner may close such a stream just as `lost` is sent, and keep relying on its lease. So
    /// unless another stream holds the lease, its notice lasts until its reported expiry
    /// (invariant: Reported expiries are binding).
    ///
    /// # Errors
    /// Returns the same errors as [`Engine::get_lease`].
    pub fn attach_stream(&self, id: &LeaseId) -> Result<AttachGuard, EngineError> {
        if self.state().leases.get(id)?.attached_streams == 0 {
            self.extend_notice(id, Duration::MAX);
        }

        let now = self.clock().now();
        let is_opened = true;
        self.state().update_attachment(now, id, is_opened)?;
        Ok(AttachGuard::new(self.clone(), *id))
    }
}

impl ActiveLease {
    /// Builds the snapshot for the owner, and records its deadline as the reported expiry
    /// (invariant: Reported expiries are binding). Returns `None` if any key is lost.
    pub(crate) fn report_to_owner(
        &self,
        now: Instant,
        lease_id: LeaseId,
        slots: &mut SlotTable,
        clock: &Clock,
    ) -> Option<LeaseInfo> {
        let validity = slots.validity(now, &self.keys)?;
        slots.record_reported_expiry(&self.keys, validity.deadline);

        Some(LeaseInfo {
            lease_id,
            policy: self.backend.shared.settings.borrow().name.clone(),
            grants: self.keys.grants(),
            permit: match self.role {
                LeaseRole::Permit(number) => Some(number),
                LeaseRole::Lock | LeaseRole::Step | LeaseRole::Gate => None,
            },
            owner: self.owner.clone(),
            mode: self.mode,
            renew: self.renew,
            ttl: self.ttl,
            is_uncertain: validity.is_uncertain,
            deadline: validity.deadline,
            valid_until: clock.wall_at(validity.deadline.instant()),
            granted_at: self.granted_at,
            held_for: now.saturating_since(self.granted_instant),
        })
    }
}

impl EngineState {
    /// Records owner activity on a lease, and returns its state at `now`.
    pub(crate) fn touch(&mut self, now: Instant, id: &LeaseId) -> Result<LeaseInfo, EngineError> {
        self.push_lease_event(id, SlotEvent::Touch)?;
        self.settle(now);
        self.lease_info(now, id)
    }

    /// Queues an event for the slot of each key of a lease.
    pub(crate) fn push_lease_event(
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
    pub(crate) fn lease_info(
        &mut self,
        now: Instant,
        id: &LeaseId,
    ) -> Result<LeaseInfo, EngineError> {
        let info = self
            .leases
            .get(id)?
            .report_to_owner(now, *id, &mut self.slots, &self.clock);
        info.ok_or(EngineError::Lost {
            reason: LossReason::Expired,
            cause: None,
        })
    }

    /// Sends the current state of a lease to its subscribers.
    pub(crate) fn publish_lease_state(&mut self, now: Instant, id: LeaseId) {
        let Ok(lease) = self.leases.get(&id) else {
            return;
        };
        let Some(events) = &lease.events else {
            return;
        };
        let Some(validity) = self.slots.validity(now, &lease.keys) else {
            return;
        };

        let deadline = validity.deadline;
        if lease.attached_streams > 0 {
            self.slots.record_reported_expiry(&lease.keys, deadline);
        }

        events.send_replace(Some(if validity.is_uncertain {
            LeaseEvent::Uncertain { deadline }
        } else {
            LeaseEvent::Renewed { deadline }
        }));
    }

    /// Records that a stream of the lease's owner was opened or closed. The slots are notified only
    /// when the first stream opens or the last one closes.
    pub(crate) fn update_attachment(
        &mut self,
        now: Instant,
        id: &LeaseId,
        is_opened: bool,
    ) -> Result<(), EngineError> {
        let lease = self.leases.get_mut(id)?;
        let before = lease.attached_streams;
        lease.attached_streams = if is_opened {
            before + 1
        } else {
            before.saturating_sub(1)
        };

        let is_attached = lease.attached_streams > 0;
        if (before > 0) != is_attached {
            self.push_lease_event(id, |lease| SlotEvent::Attach { lease, is_attached })?;
            self.settle(now);
        }

        self.leases.get(id).map(|_| ())
    }
}

/// Represents an open event stream of a lease. Until the guard is dropped, the lease is not lost
/// for lack of owner activity. See [`Engine::attach_stream`].
#[derive(Debug)]
#[must_use = "dropping the guard detaches the stream"]
pub struct AttachGuard {
    engine: Engine,
    lease: LeaseId,
}

impl AttachGuard {
    const fn new(engine: Engine, lease: LeaseId) -> Self {
        Self { engine, lease }
    }
}

impl Drop for AttachGuard {
    fn drop(&mut self) {
        let now = self.engine.clock().now();
        let is_opened = false;
        // An error only means that the lease has already ended.
        let _ = self
            .engine
            .state()
            .update_attachment(now, &self.lease, is_opened);
    }
}
