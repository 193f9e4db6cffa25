//! Admits and queues acquires, and handles their refusal or cancellation. [`super::grant`]
//! handles the acquires that succeed.

use std::{rc::Rc, sync::Arc, task::Waker};

use pawl_lock::{
    Instant, Key,
    lease::LeaseKind,
    slot::{AcquireRefusal, SlotEvent, WaiterId},
};

use super::{
    handle::HandleState,
    table::{MultiKeyProgress, Waiter, WaiterState},
};
use crate::engine::{
    AcquireKeys, AcquireOptions, Engine, EngineError, HolderInfo, LimitKind, SlotId, WaiterHandle,
    backend::PolicyBackend, leases::table::LeaseRole, options::AcquireDurations,
    state::EngineState,
};

impl Engine {
    /// Queues an acquire whose options have already been validated.
    pub(crate) fn enqueue(
        &self,
        backend: &Rc<PolicyBackend>,
        keys: AcquireKeys,
        kind: LeaseKind,
        options: AcquireOptions,
        durations: AcquireDurations,
    ) -> Result<WaiterHandle, EngineError> {
        let now = self.clock().now();
        let backend = Rc::clone(backend);
        let id = self
            .state()
            .enqueue(now, backend, keys, kind, options, durations)?;

        Ok(WaiterHandle::new(
            self.clone(),
            HandleState::Queued(id, durations.min_hold),
        ))
    }
}

impl EngineState {
    /// Checks the keys and limits, creates a waiter, and sends it to the slot of its first key. If
    /// no round trip to a server is needed, the waiter already has its result when this returns.
    fn enqueue(
        &mut self,
        now: Instant,
        backend: Rc<PolicyBackend>,
        keys: AcquireKeys,
        kind: LeaseKind,
        options: AcquireOptions,
        durations: AcquireDurations,
    ) -> Result<WaiterId, EngineError> {
        let settings = backend.settings();
        let (key, remaining) = keys.into_first_and_remaining()?;

        let role = match (kind, options.permits) {
            (LeaseKind::Gate, _) => LeaseRole::Gate,
            (_, Some(_)) => LeaseRole::Step,
            (_, None) => LeaseRole::Lock,
        };

        // A semaphore has passed these checks as a whole. Repeating them for its steps would refuse
        // a waiter just when it reaches the head of the queue. But a caller that skips has no place
        // to lose, and no gate limits the number of such callers' steps.
        if !role.is_step() {
            let keys = std::iter::once(&key).chain(&remaining);
            for key in keys.clone() {
                settings.check_key_allowed(key)?;
            }
            self.admit(now, &backend, &options, keys)?;
        } else if options.skips_if_held && self.waiters.len() >= self.limits.waiters {
            let limit = self.limits.waiters;
            return Err(EngineError::limit_reached(LimitKind::Waiters, limit));
        }

        let slot = self.slots.get_or_create(&backend, key, &mut self.timers)?;
        let multi_key = (!remaining.is_empty()).then(|| {
            Box::new(MultiKeyProgress {
                acquired: Vec::with_capacity(remaining.len() + 1),
                remaining,
            })
        });

        let queued_as = self.waiters.next_id();
        let id = self.waiters.insert(Waiter {
            backend,
            owner: options.owner.unwrap_or_else(|| self.identity.clone()),
            mode: options.mode,
            renew: options.renew.unwrap_or(settings.renew),
            is_attached: options.is_attached,
            skips_if_held: options.skips_if_held,
            kind,
            role,
            ttl: durations.ttl,
            started_at: now,
            wait_until: now.saturating_add(durations.wait),
            max_hold: durations.max_hold,
            slot,
            queued_as,
            queue_guard: None,
            multi_key,
            state: WaiterState::Waiting(Waker::noop().clone()),
        });

        self.send_to_slot(id);
        self.settle(now);
        Ok(id)
    }

    /// Fails if the backend is overloaded or may grant nothing, or if the policy or the sidecar has
    /// no room for another request for `keys`. A request is admitted once, before it has a place in
    /// any queue.
    pub(crate) fn admit<'a>(
        &self,
        now: Instant,
        backend: &PolicyBackend,
        options: &AcquireOptions,
        keys: impl Iterator<Item = &'a Key> + Clone,
    ) -> Result<(), EngineError> {
        // A run has begun with a query, which has admitted it.
        if options.once.is_none() {
            backend.client.admit(now)?;
        }
        backend.check_may_grant(now)?;

        let max_waiters = backend.shared.settings.borrow().max_waiters as usize;
        if backend.shared.waiter_count.get() >= max_waiters {
            return Err(EngineError::limit_reached(
                LimitKind::MaxWaiters,
                max_waiters,
            ));
        }

        for (limit, used, max) in [
            (LimitKind::Waiters, self.waiters.len(), self.limits.waiters),
            (LimitKind::Leases, self.leases.len(), self.limits.leases),
        ] {
            if used >= max {
                return Err(EngineError::limit_reached(limit, max));
            }
        }

        self.slots.check_max_held(backend, keys)
    }

    /// Queues the acquire event for the slot of the waiter's current key.
    pub(crate) fn send_to_slot(&mut self, id: WaiterId) {
        if let Some(waiter) = self.waiters.get_mut(id) {
            let slot = waiter.slot;
            waiter.queue_guard = self.slots.add_waiter(slot);

            let entry = self.slots.get(slot);
            let may_retain = entry
                .is_some_and(|entry| entry.backend.slots.retention.borrow_mut().should_retain());
            self.slots
                .push(slot, SlotEvent::Acquire(waiter.to_slot_request(may_retain)));
        }
    }

    /// Fails a waiter that its slot has refused.
    pub(crate) fn handle_refusal(
        &mut self,
        now: Instant,
        slot: SlotId,
        queued_as: WaiterId,
        refusal: AcquireRefusal,
    ) {
        let id = self.waiters.take_original_id(queued_as);
        let guard = self
            .waiters
            .get_mut(id)
            .and_then(|waiter| waiter.queue_guard.take());
        let (Some(guard), Some(entry)) = (guard, self.slots.get(slot)) else {
            return;
        };

        let error = match refusal {
            AcquireRefusal::Busy {
                reason,
                holder,
                lease_token,
                retry_in,
            } => EngineError::Held {
                key: entry.key.clone(),
                reason,
                holder: holder.map(|mut holder| {
                    if holder.id.is_some_and(|id| self.slots.is_own_hold(id)) {
                        holder.host = Some(self.identity.clone());
                    }
                    Box::new(HolderInfo {
                        token: lease_token,
                        ..holder.into()
                    })
                }),
                retry_after: retry_in,
                permits: None,
            },
            AcquireRefusal::Backend(error) => entry.backend.client.wrap_error(now, error),
            AcquireRefusal::Draining(_) => self.draining_error(&entry.backend),
        };

        self.slots.remove_waiter(slot, guard);
        self.fail_waiter(id, error);
    }

    /// Fails a waiter with `error`, and releases any keys that it has already acquired.
    pub(crate) fn fail_waiter(&mut self, id: WaiterId, error: EngineError) {
        self.dequeue(id);
        self.release_acquired_keys(id);
        self.waiters.finish(id, Err(error));
    }

    /// Removes a waiter from the queue of its slot, if it is queued.
    pub(crate) fn dequeue(&mut self, id: WaiterId) {
        if let Some((slot, queued_as, guard)) = self.waiters.dequeue(id) {
            self.slots.push(slot, SlotEvent::Cancel(queued_as));
            self.slots.remove_waiter(slot, guard);
        }
    }

    /// Cleans up after a caller that has cancelled its acquire. Removes its waiter from the queue,
    /// or releases the lease if one was granted but not yet taken.
    pub(crate) fn cancel_waiter(&mut self, now: Instant, id: WaiterId) {
        if let Some(result) = self.waiters.take_result(id) {
            if let Ok(granted) = result {
                self.release_now(now, &granted.lease_id);
            }
        } else {
            self.dequeue(id);
            self.release_acquired_keys(id);
            if let Some(waiter) = self.waiters.remove(id) {
                waiter.record_refusal("cancelled");
            }
        }

        self.settle(now);
    }

    /// Returns the number of waiters ahead of this one. Returns `None` for a try-lock, which does
    /// not queue, and if the position is not known.
    pub(crate) fn waiters_ahead(&self, id: WaiterId) -> Option<u32> {
        let waiter = self.waiters.get(id)?;
        if waiter.wait_until <= waiter.started_at {
            return None;
        }

        let entry = self.slots.get(waiter.slot)?;
        entry.slot.waiters_ahead(waiter.queued_as)
    }

    /// Returns the backend error that keeps a waiter from being served, at its own key or at one of
    /// its `permits`. A recovery pause is no such error, because it ends by itself.
    pub(crate) fn blocking_error(
        &self,
        now: Instant,
        id: WaiterId,
        permits: &[Key],
    ) -> Option<EngineError> {
        let waiter = self.waiters.get(id)?;
        let slots_by_key = waiter.backend.slots.by_key.borrow();
        let permit_slots = permits.iter().filter_map(|key| slots_by_key.get(key));

        let error = std::iter::once(&waiter.slot)
            .chain(permit_slots)
            .filter_map(|slot| self.slots.get(*slot))
            .filter(|entry| !entry.usage.has_no_users())
            .filter_map(|entry| entry.slot.blocking_error())
            .find(|error| error.recovers_at().is_none())?;
        Some(waiter.backend.client.wrap_error(now, Arc::clone(error)))
    }

    /// Fails all waiters with `error`. If `only_backend` is set, fails just the waiters of that
    /// backend.
    pub(crate) fn fail_waiters(
        &mut self,
        only_backend: Option<&Rc<PolicyBackend>>,
        error: &EngineError,
    ) {
        // Fail the newest first. Otherwise, removing an older waiter could let a newer one be
        // granted.
        for id in self.waiters.pending_ids(only_backend) {
            self.fail_waiter(id, error.clone());
        }
    }
}
