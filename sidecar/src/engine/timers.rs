//! Everything that is due at an instant, in order.

use std::{collections::BTreeSet, sync::Arc};

use pawl_lock::{Instant, PolicyName, slot::WaiterId};

use super::{arena::Id, mailbox::Bell};

/// Work that is due at an instant.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Due {
    /// A slot's tick.
    Slot(Id),
    /// The renewal of the keys that a waiter has taken while it waits for others.
    Taken(WaiterId),
    /// The end of the grace that a policy's old backend has.
    Switch(PolicyName),
    /// The end of the grace that leases have in a drain.
    Drain,
    /// The end of the time that backends have to confirm releases in a drain.
    Stop,
}

/// The engine's timers. Its task sleeps until the first of them.
#[derive(Debug)]
pub(super) struct Timers {
    due: BTreeSet<(Instant, Due)>,
    bell: Arc<Bell>,
}

impl Timers {
    pub(super) const fn new(bell: Arc<Bell>) -> Self {
        Self {
            due: BTreeSet::new(),
            bell,
        }
    }

    /// Sets a timer, and wakes the engine's task if it sleeps for longer.
    pub(super) fn set(&mut self, at: Instant, due: Due) {
        let timer = (at, due);
        if self.due.first().is_none_or(|first| timer < *first) {
            self.bell.engine.wake();
        }
        self.due.insert(timer);
    }

    pub(super) fn cancel(&mut self, at: Instant, due: Due) {
        self.due.remove(&(at, due));
    }

    /// The instant of the first timer.
    pub(super) fn next(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Takes the first timer whose instant has passed at `now`.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<Due> {
        if self.next()? > now {
            return None;
        }
        self.due.pop_first().map(|(_, due)| due)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.due.len()
    }
}
