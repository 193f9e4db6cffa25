//! Calls that show a lease to its owner. Each is a sign of the owner's life.

use pawl_lock::{Instant, LeaseRef, LossReason, slot::Event};
use tokio::sync::watch;

use super::{
    LeaseError, LeaseEvent, LeaseEvents, LeaseId, LeaseInfo, slots::Belief, state::EngineState,
};

impl EngineState {
    /// A lease as it is at `now`.
    pub(super) fn touch(&mut self, now: Instant, id: &LeaseId) -> Result<LeaseInfo, LeaseError> {
        self.for_keys(id, Event::Touch)?;
        self.settle(now);
        self.info(now, id)
    }

    /// Lists an event for each key of a lease.
    pub(super) fn for_keys(
        &mut self,
        id: &LeaseId,
        event: impl Fn(LeaseRef) -> Event,
    ) -> Result<(), LeaseError> {
        let lease = self.leases.get(id)?;
        for leased in lease.keys.as_slice() {
            self.slots.push(leased.slot, event(leased.lease));
        }
        Ok(())
    }

    /// The answer that an owner gets, and a promise to it (law 13).
    pub(super) fn info(&mut self, now: Instant, id: &LeaseId) -> Result<LeaseInfo, LeaseError> {
        let lease = self.leases.get(id)?;
        // A lease that is over at `now` was removed by the events that were settled at this `now`.
        let Some(belief) = self.slots.belief(now, &lease.keys) else {
            return Err(LeaseError::Lost {
                reason: LossReason::Expired,
            });
        };
        self.slots.promise(&lease.keys, belief.deadline);
        Ok(LeaseInfo {
            policy: lease.service.settings.borrow().name.clone(),
            grants: lease.keys.grants(),
            owner: lease.owner.clone(),
            mode: lease.mode,
            renew: lease.renew,
            ttl: lease.ttl,
            is_uncertain: belief.is_uncertain,
            deadline: belief.deadline,
            expires_in: belief.deadline.left(now),
            valid_until: self.clock.wall_at(belief.deadline.instant()),
            granted_at: lease.granted_at,
            held_for: now.saturating_since(lease.granted),
        })
    }

    pub(super) fn subscribe(
        &mut self,
        now: Instant,
        id: &LeaseId,
    ) -> Result<LeaseEvents, LeaseError> {
        self.for_keys(id, Event::Touch)?;
        self.settle(now);
        let lease = self.leases.get_mut(id)?;
        let changes = lease
            .changes
            .get_or_insert_with(|| watch::Sender::new(None));
        Ok(LeaseEvents {
            changes: changes.subscribe(),
            is_over: false,
        })
    }

    /// Publishes a lease's state to its subscriptions.
    pub(super) fn publish(&mut self, now: Instant, id: LeaseId) {
        let Ok(lease) = self.leases.get(&id) else {
            return;
        };
        let Some(changes) = &lease.changes else {
            return;
        };
        let Some(belief) = self.slots.belief(now, &lease.keys) else {
            return;
        };
        let Belief {
            deadline,
            is_uncertain,
        } = belief;
        if lease.attached > 0 {
            self.slots.promise(&lease.keys, deadline);
        }
        changes.send_replace(Some(if is_uncertain {
            LeaseEvent::Uncertain { deadline }
        } else {
            LeaseEvent::Renewed { deadline }
        }));
    }

    /// Counts a stream that stands for the owner in or out.
    pub(super) fn attach(
        &mut self,
        now: Instant,
        id: &LeaseId,
        is_opened: bool,
    ) -> Result<(), LeaseError> {
        let lease = self.leases.get_mut(id)?;
        let before = lease.attached;
        lease.attached = if is_opened {
            before + 1
        } else {
            before.saturating_sub(1)
        };
        let is_attached = lease.attached > 0;
        if (before > 0) != is_attached {
            self.for_keys(id, |lease| Event::Attach { lease, is_attached })?;
            self.settle(now);
        }
        self.leases.get(id).map(|_| ())
    }
}
