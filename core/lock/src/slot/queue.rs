//! The local waiters of a slot, in order of arrival.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use super::event::{NewWaiter, WaiterId};
use crate::{
    lease::{LockMode, RenewMode},
    name::Owner,
    time::{Instant, Ttl},
};

/// A caller that is waiting for a lease. There may be tens of thousands, so a test keeps this
/// struct small.
#[derive(Clone, Debug)]
pub(super) struct Waiter {
    pub(super) id: WaiterId,
    pub(super) arrived: Instant,
    pub(super) wait_until: Instant,
    pub(super) max_hold: Duration,
    pub(super) owner: Owner,
    pub(super) ttl: Ttl,
    pub(super) mode: LockMode,
    pub(super) renew: RenewMode,
    pub(super) is_attached: bool,
    /// Whether the caller had no time to wait when it arrived.
    pub(super) is_try: bool,
}

impl Waiter {
    pub(super) fn new(now: Instant, acquire: NewWaiter) -> Self {
        let NewWaiter {
            waiter,
            mode,
            ttl,
            wait_until,
            renew,
            max_hold,
            is_attached,
            owner,
            may_retain: _,
        } = acquire;

        Self {
            id: waiter,
            arrived: now,
            wait_until,
            max_hold,
            owner,
            ttl,
            mode,
            renew,
            is_attached,
            is_try: wait_until <= now,
        }
    }

    /// Returns whether the waiter has time left to wait, which is never true of a try-lock.
    pub(super) fn can_wait(&self, now: Instant) -> bool {
        self.wait_until > now
    }
}

/// The waiters in order of arrival, with indexes to find the next one that times out.
#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    /// Sorted by id, because ids increase with arrival. Removing a waiter shifts its neighbors, so
    /// the waiters are boxed: shifting 10,000 pointers takes less than a microsecond.
    waiters: VecDeque<Box<Waiter>>,
    /// The waiters that are not try-locks, ordered by the time at which they time out.
    ends: BTreeSet<(Instant, WaiterId)>,
    /// The try-locks, ordered by arrival.
    tries: BTreeSet<(Instant, WaiterId)>,
}

impl Queue {
    pub(super) fn push(&mut self, waiter: Waiter) {
        debug_assert!(
            self.waiters.back().is_none_or(|last| last.id < waiter.id),
            "waiter ids must increase"
        );

        if waiter.is_try {
            self.tries.insert((waiter.arrived, waiter.id));
        } else {
            self.ends.insert((waiter.wait_until, waiter.id));
        }
        self.waiters.push_back(Box::new(waiter));
    }

    fn forget(&mut self, waiter: &Waiter) {
        if waiter.is_try {
            self.tries.remove(&(waiter.arrived, waiter.id));
        } else {
            self.ends.remove(&(waiter.wait_until, waiter.id));
        }
    }

    pub(super) fn front(&self) -> Option<&Waiter> {
        self.waiters.front().map(|waiter| &**waiter)
    }

    /// Returns the first waiter that has time left to wait. The scan is short, because the waiters
    /// before it are refused as soon as the backend responds.
    pub(super) fn first_that_can_wait(&self, now: Instant) -> Option<&Waiter> {
        let mut waiters = self.waiters.iter().map(|waiter| &**waiter);
        waiters.find(|waiter| waiter.can_wait(now))
    }

    pub(super) fn pop(&mut self) -> Option<Waiter> {
        let waiter = self.waiters.pop_front()?;
        self.forget(&waiter);
        Some(*waiter)
    }

    pub(super) fn remove(&mut self, id: WaiterId) -> Option<Waiter> {
        let waiter = self.waiters.remove(self.position(id)?)?;
        self.forget(&waiter);
        Some(*waiter)
    }

    /// Removes and returns a try-lock whose grace period is over at `now`, or else a waiter that
    /// has timed out.
    pub(super) fn pop_timed_out(&mut self, now: Instant, look: Duration) -> Option<Waiter> {
        let tried = self.next_look(look).filter(|end| *end <= now);
        let (_, id) = match tried {
            Some(_) => *self.tries.first()?,
            None => *self.ends.first().filter(|(end, _)| *end <= now)?,
        };
        self.remove(id)
    }

    /// Returns when the next waiter times out. Try-locks time out `grace` after their arrival.
    pub(super) fn next_end(&self, look: Duration) -> Option<Instant> {
        let ends = self.ends.first().map(|(end, _)| *end);
        ends.into_iter().chain(self.next_look(look)).min()
    }

    /// Returns when the grace period of the oldest try-lock ends.
    pub(super) fn next_look(&self, look: Duration) -> Option<Instant> {
        let (arrived, _) = self.tries.first()?;
        Some(arrived.saturating_add(look))
    }

    /// Returns when the newest waiter arrived.
    pub(super) fn last_arrival(&self) -> Option<Instant> {
        self.waiters.back().map(|waiter| waiter.arrived)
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
    fn a_waiter_is_a_small_record() {
        // A waiter may use at most 128 bytes in addition to its connection. Its entry in `timeouts`
        // counts twice, because the nodes of a B-tree may be half empty.
        let place = size_of::<Box<Waiter>>() + 2 * size_of::<(Instant, WaiterId)>();
        assert!(size_of::<Waiter>() + place <= 128);
    }

    fn waiter(id: u64, end: u64) -> Waiter {
        let acquire = NewWaiter {
            waiter: WaiterId(id),
            mode: LockMode::Exclusive,
            ttl: Ttl::MIN,
            wait_until: Instant::from_nanos(end),
            renew: RenewMode::Auto,
            max_hold: Duration::from_secs(1),
            is_attached: false,
            owner: Owner::try_new("me").unwrap(),
            may_retain: true,
        };
        Waiter::new(Instant::from_nanos(0), acquire)
    }

    #[test]
    fn keeps_the_order_of_arrival_and_finds_waiters_that_timed_out() {
        let mut queue = Queue::default();
        for (id, end) in [(1, 50), (2, 10), (5, 30)] {
            queue.push(waiter(id, end));
        }

        assert_eq!(queue.position(WaiterId(5)), Some(2));
        assert_eq!(
            queue.next_end(Duration::ZERO),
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

        assert!(queue.is_empty() && queue.next_end(Duration::ZERO).is_none());
        assert_eq!(queue.len(), 0);
    }
}
