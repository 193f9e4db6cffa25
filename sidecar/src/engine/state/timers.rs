//! Everything that is due at an instant, in order.

use std::{collections::BTreeSet, sync::Arc};

use pawl_lock::{Instant, PolicyName, slot::WaiterId};

use super::mailbox::Wakeups;
use crate::engine::SlotId;

/// Work that is due at an instant.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Due {
    /// A slot's tick.
    Slot(SlotId),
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
pub(crate) struct Timers {
    due: BTreeSet<(Instant, Due)>,
    /// The end of that sleep. It stays when its timer is cancelled, so that most new timers need not wake the task.
    pub(crate) alarm: Option<Instant>,
    bell: Arc<Wakeups>,
}

impl Timers {
    pub(crate) const fn new(bell: Arc<Wakeups>) -> Self {
        Self {
            due: BTreeSet::new(),
            alarm: None,
            bell,
        }
    }

    pub(crate) fn set(&mut self, at: Instant, due: Due) {
        self.wake_by(at);
        self.due.insert((at, due));
    }

    /// Wakes the engine's task if it would sleep beyond `at`.
    pub(crate) fn wake_by(&self, at: Instant) {
        if self.alarm.is_none_or(|alarm| at < alarm) {
            self.bell.engine.wake();
        }
    }

    pub(crate) fn cancel(&mut self, at: Instant, due: Due) {
        self.due.remove(&(at, due));
    }

    /// The instant of the first timer.
    pub(crate) fn next(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Takes the first timer whose instant has passed at `now`.
    pub(crate) fn take_due(&mut self, now: Instant) -> Option<Due> {
        if self.next()? > now {
            return None;
        }
        self.due.pop_first().map(|(_, due)| due)
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.due.len()
    }
}
