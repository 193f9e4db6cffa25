//! The callers that wait for a lease: a small record each, not a task.

use std::{collections::HashMap, rc::Rc, task::Waker, time::Duration};

use pawl_lock::{
    Instant, Key, Owner, Ttl,
    lease::{Mode, Renew},
    slot::{NewWaiter, WaiterId},
};

use super::{EngineError, Granted, arena::Id, leases::Part, service::Service, tally::WaiterCount};

/// The answer that a caller gets.
pub(super) type Outcome = Result<Granted, EngineError>;

/// An acquire, from its request until its caller has taken the answer.
#[derive(Debug)]
pub(super) struct Acquisition {
    pub(super) service: Rc<Service>,
    pub(super) owner: Owner,
    pub(super) mode: Mode,
    pub(super) renew: Renew,
    pub(super) attached: bool,
    pub(super) ttl: Ttl,
    pub(super) started: Instant,
    pub(super) wait_until: Instant,
    pub(super) max_hold: Duration,
    /// The slot that it waits at, and the number that the slot knows it by.
    pub(super) at: Id,
    pub(super) waiter: WaiterId,
    /// Set while the slot has it, in its queue or in a call.
    pub(super) queued: Option<WaiterCount>,
    /// Of several keys, those before and after the one that it waits for.
    pub(super) several: Option<Box<Several>>,
    pub(super) progress: Progress,
}

/// Of an acquisition over several keys, those before and after the one that it waits for.
#[derive(Debug, Default)]
pub(super) struct Several {
    /// Still to be taken, the next one last.
    pub(super) rest: Vec<Key>,
    pub(super) taken: Vec<Part>,
}

#[derive(Debug)]
pub(super) enum Progress {
    Waiting(Option<Waker>),
    Done(Box<Outcome>),
}

impl Acquisition {
    /// The request to its slot.
    pub(super) fn request(&self) -> NewWaiter {
        NewWaiter {
            waiter: self.waiter,
            mode: self.mode,
            ttl: self.ttl,
            wait_until: self.wait_until,
            renew: self.renew,
            max_hold: self.max_hold,
            // Taken keys have no idle limit while the acquisition waits for the others.
            is_attached: self.attached || self.several.is_some(),
            owner: self.owner.clone(),
        }
    }

    const fn is_waiting(&self) -> bool {
        matches!(self.progress, Progress::Waiting(_))
    }
}

/// Every acquisition of the engine.
#[derive(Debug, Default)]
pub(super) struct Acquisitions {
    all: HashMap<WaiterId, Acquisition>,
    /// Of an acquisition over several keys that waits for a later one: the slot's waiter to the acquisition's number.
    aliases: HashMap<WaiterId, WaiterId>,
    last_waiter: u64,
}

impl Acquisitions {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    /// A number that was not used before.
    pub(super) const fn next_waiter(&mut self) -> WaiterId {
        self.last_waiter += 1;
        WaiterId(self.last_waiter)
    }

    /// Enters an acquisition under the number that its first slot knows it by.
    pub(super) fn insert(&mut self, acquisition: Acquisition) -> WaiterId {
        let id = acquisition.waiter;
        self.all.insert(id, acquisition);
        id
    }

    pub(super) fn get(&self, id: WaiterId) -> Option<&Acquisition> {
        self.all.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: WaiterId) -> Option<&mut Acquisition> {
        self.all.get_mut(&id)
    }

    pub(super) fn remove(&mut self, id: WaiterId) -> Option<Acquisition> {
        self.all.remove(&id)
    }

    /// Moves an acquisition over several keys to the slot of its next key, under a new number there.
    pub(super) fn move_to(&mut self, id: WaiterId, slot: Id) {
        let waiter = self.next_waiter();
        if let Some(acquisition) = self.all.get_mut(&id) {
            acquisition.at = slot;
            acquisition.waiter = waiter;
            self.aliases.insert(waiter, id);
        }
    }

    /// The acquisition that a slot's waiter stands for. The slot has answered it, so its alias is dropped.
    pub(super) fn answered(&mut self, waiter: WaiterId) -> WaiterId {
        if self.aliases.is_empty() {
            return waiter;
        }
        self.aliases.remove(&waiter).unwrap_or(waiter)
    }

    /// Takes an acquisition out of its slot's queue. Nothing if it is in none.
    pub(super) fn stop_waiting(&mut self, id: WaiterId) -> Option<(Id, WaiterId, WaiterCount)> {
        let acquisition = self.all.get_mut(&id)?;
        let queued = acquisition.queued.take()?;
        self.aliases.remove(&acquisition.waiter);
        Some((acquisition.at, acquisition.waiter, queued))
    }

    /// Sets the answer, counts it, and wakes the caller.
    pub(super) fn finish(&mut self, id: WaiterId, outcome: Outcome) {
        let Some(acquisition) = self.all.get_mut(&id) else {
            return;
        };
        match &outcome {
            Ok(granted) => acquisition.service.metrics.granted(granted.waited),
            Err(error) => acquisition.service.metrics.refused(error.category()),
        }
        let done = Progress::Done(Box::new(outcome));
        if let Progress::Waiting(Some(waker)) = std::mem::replace(&mut acquisition.progress, done) {
            waker.wake();
        }
    }

    /// Takes the answer, once: the acquisition is removed with it.
    pub(super) fn take_outcome(&mut self, id: WaiterId) -> Option<Outcome> {
        if self.all.get(&id)?.is_waiting() {
            return None;
        }
        match self.all.remove(&id)?.progress {
            Progress::Done(outcome) => Some(*outcome),
            Progress::Waiting(_) => None,
        }
    }

    /// Sets the waker that [`Acquisitions::finish`] wakes.
    pub(super) fn set_waker(&mut self, id: WaiterId, waker: &Waker) {
        if let Some(acquisition) = self.all.get_mut(&id)
            && let Progress::Waiting(known) = &mut acquisition.progress
        {
            match known {
                Some(known) => known.clone_from(waker),
                None => *known = Some(waker.clone()),
            }
        }
    }

    /// The acquisitions without an answer, of a service or all, the newest first.
    pub(super) fn waiting(&self, of: Option<&Rc<Service>>) -> Vec<WaiterId> {
        let is_of = |acquisition: &Acquisition| {
            acquisition.is_waiting()
                && of.is_none_or(|service| Rc::ptr_eq(service, &acquisition.service))
        };
        let all = self.all.iter();
        let mut waiting: Vec<WaiterId> = all
            .filter_map(|(id, acquisition)| is_of(acquisition).then_some(*id))
            .collect();
        waiting.sort_unstable_by(|a, b| b.cmp(a));
        waiting
    }

    /// The memory that is used, for tests that look for growth.
    #[cfg(test)]
    pub(super) fn sizes(&self) -> Vec<usize> {
        vec![self.all.capacity(), self.aliases.capacity()]
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty() && self.aliases.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiter_is_a_small_record() {
        let bytes = size_of::<(WaiterId, Acquisition)>();
        assert!(bytes <= 128, "{bytes}");
    }
}
