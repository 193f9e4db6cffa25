//! Acquires: from the request to the slot, and to the refusal or the caller's leaving. [`super::grant`] has the rest.

use std::rc::Rc;

use pawl_lock::{
    Instant,
    slot::{Event, Refusal, WaiterId},
};

use super::{
    Ask, EngineError, Keys, Limit,
    acquisitions::{Acquisition, Progress, Several},
    arena::Id,
    service::Service,
    state::State,
};

impl State {
    /// Begins an acquire. Afterwards [`super::acquisitions::Acquisitions::take_outcome`] has the answer, if no server had
    /// to be asked.
    pub(super) fn begin(
        &mut self,
        now: Instant,
        service: Rc<Service>,
        keys: Keys,
        ask: Ask,
    ) -> Result<WaiterId, EngineError> {
        let settings = service.settings();
        let checked = ask.check(&settings, service.backend.profile.min_ttl)?;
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
        let waiter = self.acquisitions.next_waiter();
        let id = self.acquisitions.insert(Acquisition {
            service,
            owner: ask.owner.unwrap_or_else(|| self.identity.clone()),
            mode: ask.mode,
            renew: checked.renew,
            attached: ask.attached,
            ttl: checked.ttl,
            started: now,
            wait_until: now.saturating_add(checked.wait),
            max_hold: checked.max_hold,
            at,
            waiter,
            queued: None,
            several,
            progress: Progress::Waiting(None),
        });
        self.ask_slot(id);
        self.settle(now);
        Ok(id)
    }

    fn check_limits(&self, service: &Service) -> Result<(), EngineError> {
        let max_waiters = service.settings.borrow().max_waiters as usize;
        let (waiters, leases) = (self.acquisitions.len(), self.leases.len());
        for (limit, used, max) in [
            (Limit::MaxWaiters, service.waiters.get(), max_waiters),
            (Limit::Waiters, waiters, self.limits.waiters),
            (Limit::Leases, leases, self.limits.leases),
        ] {
            if used >= max {
                return Err(EngineError::at_limit(limit, max));
            }
        }
        Ok(())
    }

    /// Gives an acquisition to the slot that it is at.
    pub(super) fn ask_slot(&mut self, id: WaiterId) {
        if let Some(acquisition) = self.acquisitions.get_mut(id) {
            let slot = acquisition.at;
            acquisition.queued = self.slots.enter(slot);
            let entry = self.slots.get(slot);
            let may_retain = entry.is_some_and(|at| at.service.retention.borrow_mut().admits());
            let request = acquisition.request(may_retain);
            self.slots.push(slot, Event::Acquire(request));
        }
    }

    /// A slot refused a waiter.
    pub(super) fn refused(&mut self, slot: Id, waiter: WaiterId, refusal: Refusal) {
        let id = self.acquisitions.answered(waiter);
        let Some(acquisition) = self.acquisitions.get_mut(id) else {
            return;
        };
        let Some(queued) = acquisition.queued.take() else {
            return;
        };
        let service = Rc::clone(&acquisition.service);
        let error = match refusal {
            Refusal::Held { holder, retry_in } => {
                let Some(key) = self.slots.get(slot).map(|entry| entry.key.clone()) else {
                    return;
                };
                EngineError::Held {
                    key,
                    holder,
                    retry_after: retry_in,
                }
            }
            Refusal::Backend(error) => EngineError::Backend {
                retry_after: service.retry_after(&error),
                error,
            },
            Refusal::Draining(_) => self.draining(&service),
        };
        self.slots.leave(slot, queued);
        self.give_back_taken(id);
        self.acquisitions.finish(id, Err(error));
    }

    /// Ends an acquisition that waits, with an error.
    pub(super) fn fail(&mut self, id: WaiterId, error: EngineError) {
        self.stop_waiting(id);
        self.give_back_taken(id);
        self.acquisitions.finish(id, Err(error));
    }

    fn stop_waiting(&mut self, id: WaiterId) {
        if let Some((slot, waiter, queued)) = self.acquisitions.stop_waiting(id) {
            self.slots.push(slot, Event::Cancel(waiter));
            self.slots.leave(slot, queued);
        }
    }

    /// Gives up the place of a caller that left, or the lease that it has not taken.
    pub(super) fn cancel(&mut self, now: Instant, id: WaiterId) {
        if let Some(outcome) = self.acquisitions.take_outcome(id) {
            if let Ok(granted) = outcome {
                self.give_up(now, &granted.lease_id);
            }
        } else {
            self.stop_waiting(id);
            self.give_back_taken(id);
            if let Some(acquisition) = self.acquisitions.remove(id) {
                acquisition.service.metrics.refused("cancelled");
            }
        }
        self.settle(now);
    }

    /// How many waiters are ahead; nothing for a try, which does not queue.
    pub(super) fn ahead(&self, id: WaiterId) -> Option<u32> {
        let acquisition = self.acquisitions.get(id)?;
        if acquisition.wait_until <= acquisition.started {
            return None;
        }
        let entry = self.slots.get(acquisition.at)?;
        entry.slot.ahead(acquisition.waiter)
    }

    /// Ends every acquisition of a service, or all, with an error.
    pub(super) fn fail_all(&mut self, of: Option<&Rc<Service>>, error: &EngineError) {
        // The newest first, so that no waiter is served because an older one left the queue.
        for id in self.acquisitions.waiting(of) {
            self.fail(id, error.clone());
        }
    }
}
