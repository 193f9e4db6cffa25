//! Validates and queues acquires, and handles their refusal or cancellation. [`super::grant`]
//! handles the acquires that succeed.

use std::{rc::Rc, task::Waker};

use pawl_lock::{
    Instant,
    slot::{AcquireRefusal, SlotEvent, WaiterId},
};

use super::handle::Stage;
use crate::engine::{
    AcquireOptions, Engine, EngineError, Keys, LeaseInfo, Limit, Policy, SlotId, WaiterHandle,
    options::Times,
    state::{
        EngineState,
        policy_backend::PolicyBackend,
        waiters::{Progress, Several, Waiter},
    },
};

impl Engine {
    /// Validates and queues a request for a lease over one or more keys. Either all keys are
    /// granted or none. If the request needs no round trip to a server, the first poll of the
    /// [`WaiterHandle`] returns the result.
    ///
    /// # Errors
    /// Returns the errors that can be detected without waiting: [`EngineError::Invalid`],
    /// [`EngineError::KeyNotAllowed`], [`EngineError::LimitReached`],
    /// [`EngineError::PolicyRefused`], [`EngineError::PolicyDraining`] and
    /// [`EngineError::Draining`]. Returns [`EngineError::UnknownPolicy`] if the policy was removed
    /// after it was looked up.
    pub fn begin(
        &self,
        policy: &Rc<Policy>,
        keys: impl Into<Keys>,
        options: AcquireOptions,
    ) -> Result<WaiterHandle, EngineError> {
        let service = self.state().serving(policy)?;

        let begun = options
            .times(&service)
            .and_then(|times| match (keys.into(), options.keep) {
                (Keys::One(key), Some(keep)) => self.begin_once(policy, key, options, times, keep),
                (keys, _) => self.enter(&service, keys, options, times),
            });
        begun.inspect_err(|error| service.metrics.refused(error.category()))
    }

    /// Queues an acquire whose options have already been validated.
    pub(crate) fn enter(
        &self,
        service: &Rc<PolicyBackend>,
        keys: Keys,
        options: AcquireOptions,
        times: Times,
    ) -> Result<WaiterHandle, EngineError> {
        let now = self.clock().now();
        let service = Rc::clone(service);
        let id = self.state().begin(now, service, keys, options, times)?;

        Ok(WaiterHandle::new(
            self.clone(),
            Stage::Queued(id, times.min_hold),
        ))
    }

    /// Calls [`Engine::begin_acquire`] and waits for the result.
    ///
    /// This method is cancel safe. Dropping the future removes the waiter from the queue, and
    /// releases a grant that raced with the drop.
    ///
    /// # Errors
    /// Returns the errors of [`Engine::begin_acquire`] and of [`WaiterHandle`].
    pub async fn acquire(
        &self,
        policy: &Rc<Policy>,
        keys: impl Into<Keys>,
        options: AcquireOptions,
    ) -> Result<LeaseInfo, EngineError> {
        self.begin(policy, keys, options)?.await
    }
}

impl EngineState {
    /// Checks the keys and limits, creates a waiter, and sends it to the slot of its first key. If
    /// no round trip to a server is needed, the waiter already has its result when this returns.
    fn begin(
        &mut self,
        now: Instant,
        service: Rc<PolicyBackend>,
        keys: Keys,
        options: AcquireOptions,
        times: Times,
    ) -> Result<WaiterId, EngineError> {
        let settings = service.settings();
        let (key, rest) = keys.in_reverse()?;
        for key in std::iter::once(&key).chain(&rest) {
            settings.admit(key)?;
        }
        self.check_limits(&service)?;

        let at = self.slots.place(&service, key, &mut self.timers)?;
        let several = (!rest.is_empty()).then(|| {
            Box::new(Several {
                taken: Vec::with_capacity(rest.len() + 1),
                rest,
            })
        });

        let queued_as = self.waiters.next_waiter();
        let id = self.waiters.insert(Waiter {
            service,
            owner: options.owner.unwrap_or_else(|| self.identity.clone()),
            mode: options.mode,
            renew: options.renew.unwrap_or(settings.renew),
            attached: options.attached,
            ttl: times.ttl,
            started: now,
            wait_until: now.saturating_add(times.wait),
            max_hold: times.max_hold,
            at,
            queued_as,
            queued: None,
            several,
            progress: Progress::Waiting(Waker::noop().clone()),
        });

        self.ask_slot(id);
        self.settle(now);
        Ok(id)
    }

    fn check_limits(&self, service: &PolicyBackend) -> Result<(), EngineError> {
        let max_waiters = service.settings.borrow().max_waiters as usize;

        for (limit, used, max) in [
            (Limit::MaxWaiters, service.waiters.get(), max_waiters),
            (Limit::Waiters, self.waiters.len(), self.limits.waiters),
            (Limit::Leases, self.leases.len(), self.limits.leases),
        ] {
            if used >= max {
                return Err(EngineError::at_limit(limit, max));
            }
        }

        Ok(())
    }

    /// Queues the acquire event for the slot of the waiter's current key.
    pub(crate) fn ask_slot(&mut self, id: WaiterId) {
        if let Some(waiter) = self.waiters.get_mut(id) {
            let slot = waiter.at;
            waiter.queued = self.slots.enter(slot);

            let entry = self.slots.get(slot);
            let may_retain =
                entry.is_some_and(|entry| entry.service.retention.borrow_mut().admits());
            self.slots
                .push(slot, SlotEvent::Acquire(waiter.for_slot(may_retain)));
        }
    }

    /// Fails a waiter that its slot has refused.
    pub(crate) fn refused(&mut self, slot: SlotId, queued_as: WaiterId, refusal: AcquireRefusal) {
        let id = self.waiters.answered(queued_as);
        let queued = self
            .waiters
            .get_mut(id)
            .and_then(|waiter| waiter.queued.take());
        let (Some(queued), Some(entry)) = (queued, self.slots.get(slot)) else {
            return;
        };

        let error = match refusal {
            AcquireRefusal::Held {
                holder,
                retry_in,
                is_overdue,
            } => EngineError::Held {
                key: entry.key.clone(),
                holder,
                retry_after: retry_in,
                is_overdue,
            },
            AcquireRefusal::Backend(error) => entry.service.failure(error),
            AcquireRefusal::Draining(_) => self.draining(&entry.service),
        };

        self.slots.leave(slot, queued);
        self.fail(id, error);
    }

    /// Fails a waiter with `error`, and releases any keys that it has already acquired.
    pub(crate) fn fail(&mut self, id: WaiterId, error: EngineError) {
        self.stop_waiting(id);
        self.give_back_taken(id);
        self.waiters.finish(id, Err(error));
    }

    /// Removes a waiter from the queue of its slot, if it is queued.
    fn stop_waiting(&mut self, id: WaiterId) {
        if let Some((slot, queued_as, queued)) = self.waiters.stop_waiting(id) {
            self.slots.push(slot, SlotEvent::Cancel(queued_as));
            self.slots.leave(slot, queued);
        }
    }

    /// Cleans up after a caller that has left. Removes its waiter from the queue, or releases the
    /// lease if one was granted but not yet taken.
    pub(crate) fn cancel(&mut self, now: Instant, id: WaiterId) {
        if let Some(outcome) = self.waiters.take_outcome(id) {
            if let Ok(granted) = outcome {
                self.give_up(now, &granted.lease_id);
            }
        } else {
            self.stop_waiting(id);
            self.give_back_taken(id);
            if let Some(waiter) = self.waiters.remove(id) {
                waiter.service.metrics.refused("cancelled");
            }
        }

        self.settle(now);
    }

    /// Returns the number of waiters ahead of this one, or `None` for a try-lock, which does not
    /// queue.
    pub(crate) fn ahead(&self, id: WaiterId) -> Option<u32> {
        let waiter = self.waiters.get(id)?;
        if waiter.wait_until <= waiter.started {
            return None;
        }

        let entry = self.slots.get(waiter.at)?;
        entry.slot.ahead(waiter.queued_as)
    }

    /// Fails all waiters with `error`. If `only` is set, fails just the waiters of that backend.
    pub(crate) fn fail_all(&mut self, of: Option<&Rc<PolicyBackend>>, error: &EngineError) {
        // Fail the newest first. Otherwise, removing an older waiter could let a newer one be
        // granted.
        for id in self.waiters.waiting(of) {
            self.fail(id, error.clone());
        }
    }
}
