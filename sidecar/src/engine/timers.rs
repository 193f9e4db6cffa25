//! The engine's timers, ordered by when they are due.

use std::{collections::BTreeSet, sync::Arc};

use pawl_lock::{Instant, PolicyName, slot::WaiterId};

use super::{SlotId, wakeups::Wakeups};

/// What to do when a timer fires.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum TimerKind {
    /// Send a tick to a slot.
    SlotTick(SlotId),
    /// Renew the keys that a multi-key waiter has acquired so far.
    RenewAcquiredKeys(WaiterId),
    /// Revoke the leases that a withdrawn policy still has.
    WithdrawalTimeout(PolicyName),
    /// End the leases that remain after the grace period of the drain.
    DrainGraceExpired,
    /// Stop waiting for the backends to confirm releases, and finish the drain.
    DrainReleaseTimeout,
}

/// The pending timers. The driver sleeps until the earliest one is due.
#[derive(Debug)]
pub(crate) struct TimerQueue {
    entries: BTreeSet<(Instant, TimerKind)>,
    /// When the driver's current sleep ends. Cancelling a timer leaves this unchanged, so most new
    /// timers are later than it and do not have to wake the driver.
    pub(crate) wakeup_at: Option<Instant>,
    wakeups: Arc<Wakeups>,
}

impl TimerQueue {
    pub(crate) const fn new(wakeups: Arc<Wakeups>) -> Self {
        Self {
            entries: BTreeSet::new(),
            wakeup_at: None,
            wakeups,
        }
    }

    pub(crate) fn set(&mut self, at: Instant, kind: TimerKind) {
        self.wake_by(at);
        self.entries.insert((at, kind));
    }

    /// Wakes the driver if it would otherwise sleep past `at`.
    pub(crate) fn wake_by(&self, at: Instant) {
        if self.wakeup_at.is_none_or(|wakeup_at| at < wakeup_at) {
            self.wakeups.driver.wake();
        }
    }

    pub(crate) fn cancel(&mut self, at: Instant, kind: TimerKind) {
        self.entries.remove(&(at, kind));
    }

    /// Returns when the earliest timer is due.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.entries.first().map(|(at, _)| *at)
    }

    /// Removes and returns the earliest timer if it is due at `now`.
    pub(crate) fn take_due(&mut self, now: Instant) -> Option<TimerKind> {
        if self.next_due()? > now {
            return None;
        }
        self.entries.pop_first().map(|(_, kind)| kind)
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }
}
