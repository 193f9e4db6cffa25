//! The local waiters of a slot, in order of arrival.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use super::event::{NewWaiter, WaiterId};
use crate::{
    lease::{LeaseKind, LockMode, RenewMode},
    name::Owner,
    time::{Instant, Ttl},
};

/// A caller that is waiting for a lease. There may be tens of thousands, so a test keeps this
/// struct small.
#[derive(Clone, Debug)]
pub(super) struct LocalWaiter {
    pub(super) id: WaiterId,
    pub(super) arrived_at: Instant,
    pub(super) wait_until: Instant,
    pub(super) max_hold: Duration,
    pub(super) owner: Owner,
    pub(super) ttl: Ttl,
    pub(super) kind: LeaseKind,
    pub(super) mode: LockMode,
    pub(super) renew: RenewMode,
    pub(super) is_attached: bool,
    /// Whether the caller had no time to wait when it arrived.
    pub(super) is_try_lock: bool,
    pub(super) skips_if_held: bool,
}

impl LocalWaiter {
    pub(super) fn new(now: Instant, request: NewWaiter) -> Self {
        let NewWaiter {
            waiter,
            kind,
            mode,
            ttl,
            wait_until,
            renew,
            max_hold,
            is_attached,
            owner,
            may_retain: _,
            skips_if_held,
        } = request;

        Self {
            id: waiter,
            arrived_at: now,
            wait_until,
            max_hold,
            owner,
            ttl,
            kind,
            mode,
            renew,
            is_attached,
            is_try_lock: wait_until <= now,
            skips_if_held,
        }
    }

    /// Returns whether the waiter has time left to wait, which is never true of a try-lock.
    pub(super) fn can_wait(&self, now: Instant) -> bool {
        self.wait_until > now
    }
}

/// The waiters in order of arrival, with indexes to find the next one that times out.
#[derive(Clone, Debug, Default)]
pub(super) struct WaiterQueue {
    /// Sorted by id, because ids increase with arrival. Removing a waiter shifts its neighbors, so
    /// the waiters are boxed: shifting 10,000 pointers takes less than a microsecond.
    waiters: VecDeque<Box<LocalWaiter>>,
    /// The waiters that are not try-locks, ordered by the time at which they time out.
    timeouts: BTreeSet<(Instant, WaiterId)>,
    /// The try-locks, ordered by arrival.
    try_locks: BTreeSet<(Instant, WaiterId)>,
    /// The waiters that skip a held key, ordered by their mode and then by arrival.
    skippers: BTreeSet<(LockMode, WaiterId)>,
}

impl WaiterQueue {
    pub(super) fn push(&mut self, waiter: LocalWaiter) {
        debug_assert!(
            self.waiters.back().is_none_or(|last| last.id < waiter.id),
            "waiter ids must increase"
        );

        if waiter.is_try_lock {
            self.try_locks.insert((waiter.arrived_at, waiter.id));
        } else {
            self.timeouts.insert((waiter.wait_until, waiter.id));
        }
        if waiter.skips_if_held {
            self.skippers.insert((waiter.mode, waiter.id));
        }
        self.waiters.push_back(Box::new(waiter));
    }

    fn remove_from_index(&mut self, waiter: &LocalWaiter) {
        if self.waiters.is_empty() {
            // Empty collections would keep their memory for as long as the key is held.
            *self = Self::default();
        } else if waiter.is_try_lock {
            self.try_locks.remove(&(waiter.arrived_at, waiter.id));
        } else {
            self.timeouts.remove(&(waiter.wait_until, waiter.id));
        }
        self.skippers.remove(&(waiter.mode, waiter.id));
    }

    pub(super) fn front(&self) -> Option<&LocalWaiter> {
        self.waiters.front().map(|waiter| &**waiter)
    }

    /// Returns the first waiter that has time left to wait. The scan is short, because the waiters
    /// before it are refused as soon as the backend responds.
    pub(super) fn first_that_can_wait(&self, now: Instant) -> Option<&LocalWaiter> {
        let mut waiters = self.waiters.iter().map(|waiter| &**waiter);
        waiters.find(|waiter| waiter.can_wait(now))
    }

    /// Returns the first waiter in this mode that skips a held key.
    pub(super) fn first_skipper(&self, mode: LockMode) -> Option<&LocalWaiter> {
        let in_mode = (mode, WaiterId(0))..=(mode, WaiterId(u64::MAX));
        let (_, id) = self.skippers.range(in_mode).next()?;
        Some(&self.waiters[self.position(*id)?])
    }

    pub(super) fn pop(&mut self) -> Option<LocalWaiter> {
        let waiter = self.waiters.pop_front()?;
        self.remove_from_index(&waiter);
        Some(*waiter)
    }

    pub(super) fn remove(&mut self, id: WaiterId) -> Option<LocalWaiter> {
        let waiter = self.waiters.remove(self.position(id)?)?;
        self.remove_from_index(&waiter);
        Some(*waiter)
    }

    /// Removes and returns a try-lock whose grace period is over at `now`, or else a waiter that
    /// has timed out.
    pub(super) fn pop_timed_out(&mut self, now: Instant, grace: Duration) -> Option<LocalWaiter> {
        let grace_end = self.next_grace_end(grace).filter(|end| *end <= now);
        let (_, id) = match grace_end {
            Some(_) => *self.try_locks.first()?,
            None => *self.timeouts.first().filter(|(end, _)| *end <= now)?,
        };
        self.remove(id)
    }

    /// Returns when the next waiter times out. Try-locks time out `grace` after their arrival.
    pub(super) fn next_timeout(&self, grace: Duration) -> Option<Instant> {
        let timeout = self.timeouts.first().map(|(end, _)| *end);
        timeout.into_iter().chain(self.next_grace_end(grace)).min()
    }

    /// Returns when the grace period of the oldest try-lock ends.
    pub(super) fn next_grace_end(&self, grace: Duration) -> Option<Instant> {
        let (arrived_at, _) = self.try_locks.first()?;
        Some(arrived_at.saturating_add(grace))
    }

    /// Returns when the newest waiter arrived.
    pub(super) fn last_arrival(&self) -> Option<Instant> {
        self.waiters.back().map(|waiter| waiter.arrived_at)
    }

    /// Returns the number of waiters ahead of this one, or `None` if it is not in the queue.
    pub(super) fn position(&self, id: WaiterId) -> Option<usize> {
        self.waiters
            .binary_search_by_key(&id, |waiter| waiter.id)
            .ok()
    }

    pub(super) fn len(&self) -> usize {
        self.waiters.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiter_uses_at_most_128_bytes() {
        // A waiter may use at most 128 bytes in addition to its connection. Its entry in `timeouts`
        // counts twice, because the nodes of a B-tree may be half empty.
        let overhead = size_of::<Box<LocalWaiter>>() + 2 * size_of::<(Instant, WaiterId)>();
        assert!(size_of::<LocalWaiter>() + overhead <= 128);
    }

    fn waiter(id: u64, wait_until_nanos: u64) -> LocalWaiter {
        let request = NewWaiter {
            waiter: WaiterId(id),
            kind: LeaseKind::Lock,
            mode: LockMode::Exclusive,
            ttl: Ttl::MIN,
            wait_until: Instant::from_nanos(wait_until_nanos),
            renew: RenewMode::Auto,
            max_hold: Duration::from_secs(1),
            is_attached: false,
            owner: Owner::try_new("me").unwrap(),
            may_retain: true,
            skips_if_held: false,
        };
        LocalWaiter::new(Instant::from_nanos(0), request)
    }

    #[test]
    fn keeps_the_order_of_arrival_and_finds_waiters_that_timed_out() {
        let mut queue = WaiterQueue::default();
        for (id, wait_until_nanos) in [(1, 50), (2, 10), (5, 30)] {
            queue.push(waiter(id, wait_until_nanos));
        }

        assert_eq!(queue.position(WaiterId(5)), Some(2));
        assert_eq!(
            queue.next_timeout(Duration::ZERO),
            Some(Instant::from_nanos(10))
        );

        assert_eq!(
            queue
                .pop_timed_out(Instant::from_nanos(9), Duration::ZERO)
                .map(|waiter| waiter.id),
            None
        );
        assert_eq!(
            queue
                .pop_timed_out(Instant::from_nanos(30), Duration::ZERO)
                .map(|waiter| waiter.id),
            Some(WaiterId(2))
        );

        assert_eq!(queue.pop().map(|waiter| waiter.id), Some(WaiterId(1)));
        assert_eq!(queue.remove(WaiterId(1)).map(|waiter| waiter.id), None);
        assert_eq!(
            queue.remove(WaiterId(5)).map(|waiter| waiter.id),
            Some(WaiterId(5))
        );

        assert!(queue.is_empty() && queue.next_timeout(Duration::ZERO).is_none());
        assert_eq!(queue.len(), 0);
    }
}
