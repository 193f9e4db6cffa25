//! The engine's timers, ordered by when they are due.

use std::{collections::BTreeSet, sync::Arc};

use pawl_lock::{Instant, PolicyName, slot::WaiterId};

use super::mailbox::Wakeups;
use crate::engine::SlotId;

/// What to do when a timer fires.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Due {
    /// Send a tick to a slot.
    Slot(SlotId),
    /// Renew the keys that a multi-key waiter has acquired so far.
    Taken(WaiterId),
    /// Revoke the leases that remain on the old backend of a policy.
    Switch(PolicyName),
    /// End the leases that remain after the grace period of the drain.
    Drain,
    /// Stop waiting for the backends to confirm releases, and finish the drain.
    Stop,
}

/// The pending timers. The driver sleeps until the earliest one is due.
#[derive(Debug)]
pub(crate) struct Timers {
    due: BTreeSet<(Instant, Due)>,
    /// When the driver's current sleep ends. Cancelling a timer leaves this unchanged, so most new
    /// timers are later than it and do not have to wake the driver.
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

    /// Wakes the driver if it would otherwise sleep past `at`.
    pub(crate) fn wake_by(&self, at: Instant) {
        if self.alarm.is_none_or(|alarm| at < alarm) {
            self.bell.engine.wake();
        }
    }

    pub(crate) fn cancel(&mut self, at: Instant, due: Due) {
        self.due.remove(&(at, due));
    }

    /// Returns when the earliest timer is due.
    pub(crate) fn next(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Removes and returns the earliest timer if it is due at `now`.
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
