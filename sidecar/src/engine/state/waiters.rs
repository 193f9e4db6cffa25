//! The callers that wait for a lease: a small record each, not a task.

use std::{rc::Rc, task::Waker, time::Duration};

use pawl_lock::{
    Instant, Key, Owner, Ttl,
    lease::{LockMode, RenewMode},
    slot::{NewWaiter, WaiterId},
};

use super::{lease_table::LeasedKey, policy_backend::PolicyBackend, slot_usage::WaiterCount};
use crate::engine::{EngineError, IdMap, LeaseInfo, SlotId};

/// The answer that a caller gets.
pub(crate) type Outcome = Result<LeaseInfo, EngineError>;

/// A caller, from its acquire until it has taken the answer.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) service: Rc<PolicyBackend>,
    pub(crate) owner: Owner,
    pub(crate) mode: LockMode,
    pub(crate) renew: RenewMode,
    pub(crate) attached: bool,
    pub(crate) ttl: Ttl,
    pub(crate) started: Instant,
    pub(crate) wait_until: Instant,
    pub(crate) max_hold: Duration,
    /// The slot that it waits at, and the number that the slot knows it by.
    pub(crate) at: SlotId,
    pub(crate) queued_as: WaiterId,
    /// Set while the slot has it, in its queue or in a call.
    pub(crate) queued: Option<WaiterCount>,
    /// Of several keys, those before and after the one that it waits for.
    pub(crate) several: Option<Box<Several>>,
    pub(crate) progress: Progress,
}

/// Of a waiter for several keys, those before and after the one that it waits for.
#[derive(Debug, Default)]
pub(crate) struct Several {
    /// Still to be taken, the next one last.
    pub(crate) rest: Vec<Key>,
    pub(crate) taken: Vec<LeasedKey>,
}

#[derive(Debug)]
pub(crate) enum Progress {
    Waiting(Waker),
    Done(Box<Outcome>),
}

impl Waiter {
    /// The waiter as its slot receives it.
    pub(crate) fn for_slot(&self, may_retain: bool) -> NewWaiter {
        NewWaiter {
            waiter: self.queued_as,
            mode: self.mode,
            ttl: self.ttl,
            wait_until: self.wait_until,
            renew: self.renew,
            max_hold: self.max_hold,
            // Taken keys have no idle limit while the waiter waits for the others.
            is_attached: self.attached || self.several.is_some(),
            owner: self.owner.clone(),
            may_retain,
        }
    }

    const fn is_waiting(&self) -> bool {
        matches!(self.progress, Progress::Waiting(_))
    }
}

/// Every waiter of the engine.
#[derive(Debug, Default)]
pub(crate) struct Waiters {
    all: IdMap<WaiterId, Waiter>,
    /// Of a waiter for several keys that waits for a later one: its number at that slot to its own.
    aliases: IdMap<WaiterId, WaiterId>,
    last_waiter: u64,
}

impl Waiters {
    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    /// A number that was not used before.
    pub(crate) const fn next_waiter(&mut self) -> WaiterId {
        self.last_waiter += 1;
        WaiterId(self.last_waiter)
    }

    /// Enters a waiter under the number that its first slot knows it by.
    pub(crate) fn insert(&mut self, waiter: Waiter) -> WaiterId {
        let id = waiter.queued_as;
        self.all.insert(id, waiter);
        id
    }

    pub(crate) fn get(&self, id: WaiterId) -> Option<&Waiter> {
        self.all.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: WaiterId) -> Option<&mut Waiter> {
        self.all.get_mut(&id)
    }

    pub(crate) fn remove(&mut self, id: WaiterId) -> Option<Waiter> {
        self.all.remove(&id)
    }

    /// Moves a waiter for several keys to the slot of its next key, under a new number there.
    pub(crate) fn move_to(&mut self, id: WaiterId, slot: SlotId) {
        let alias = self.next_waiter();
        if let Some(waiter) = self.all.get_mut(&id) {
            waiter.at = slot;
            waiter.queued_as = alias;
            self.aliases.insert(alias, id);
        }
    }

    /// The waiter that a slot knows by this number. The slot has answered it, so its alias is dropped.
    pub(crate) fn answered(&mut self, queued_as: WaiterId) -> WaiterId {
        if self.aliases.is_empty() {
            return queued_as;
        }
        self.aliases.remove(&queued_as).unwrap_or(queued_as)
    }

    /// Takes a waiter out of its slot's queue. Nothing if it is in none.
    pub(crate) fn stop_waiting(&mut self, id: WaiterId) -> Option<(SlotId, WaiterId, WaiterCount)> {
        let waiter = self.all.get_mut(&id)?;
        let queued = waiter.queued.take()?;
        self.aliases.remove(&waiter.queued_as);
        Some((waiter.at, waiter.queued_as, queued))
    }

    /// Sets the answer, counts a refusal, and wakes the caller.
    pub(crate) fn finish(&mut self, id: WaiterId, outcome: Outcome) {
        let Some(waiter) = self.all.get_mut(&id) else {
            return;
        };
        if let Err(error) = &outcome {
            waiter.service.metrics.refused(error.category());
        }
        let done = Progress::Done(Box::new(outcome));
        if let Progress::Waiting(waker) = std::mem::replace(&mut waiter.progress, done) {
            waker.wake();
        }
    }

    /// Takes the answer, once: the waiter is removed with it.
    pub(crate) fn take_outcome(&mut self, id: WaiterId) -> Option<Outcome> {
        if self.all.get(&id)?.is_waiting() {
            return None;
        }
        match self.all.remove(&id)?.progress {
            Progress::Done(outcome) => Some(*outcome),
            Progress::Waiting(_) => None,
        }
    }

    /// Sets the waker that [`Waiters::finish`] wakes.
    pub(crate) fn set_waker(&mut self, id: WaiterId, waker: &Waker) {
        if let Some(waiter) = self.all.get_mut(&id)
            && let Progress::Waiting(known) = &mut waiter.progress
        {
            known.clone_from(waker);
        }
    }

    /// The waiters without an answer, of a service or all, the newest first.
    pub(crate) fn waiting(&self, of: Option<&Rc<PolicyBackend>>) -> Vec<WaiterId> {
        let is_of = |waiter: &Waiter| {
            waiter.is_waiting() && of.is_none_or(|service| Rc::ptr_eq(service, &waiter.service))
        };
        let all = self.all.iter();
        let mut waiting: Vec<WaiterId> = all
            .filter_map(|(id, waiter)| is_of(waiter).then_some(*id))
            .collect();
        waiting.sort_unstable_by(|a, b| b.cmp(a));
        waiting
    }

    /// The memory that is used, for tests that look for growth.
    #[cfg(test)]
    pub(crate) fn sizes(&self) -> Vec<usize> {
        vec![self.all.capacity(), self.aliases.capacity()]
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty() && self.aliases.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiter_is_a_small_record() {
        let bytes = size_of::<(WaiterId, Waiter)>();
        assert!(bytes <= 128, "{bytes}");
    }
}
