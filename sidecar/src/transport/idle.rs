//! Tracks connections that are waiting for a request, and limits their number and their idle time.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    task::{Context, Poll, Waker},
    time::Duration,
};

use pawl_kit::clock::Clock;
use pawl_lock::Instant;

/// How long a connection may wait for its next request.
const MAX_IDLE: Duration = Duration::from_secs(75);

/// The set of idle connections. When it is over capacity, the connection that has been idle the
/// longest is evicted.
#[derive(Debug)]
pub(crate) struct IdleSet {
    clock: Clock,
    max: usize,
    next: Cell<u64>,
    /// Ids are increasing, so the first entry has been idle the longest.
    waiting: RefCell<BTreeMap<u64, Sleeper>>,
    is_closed: Cell<bool>,
}

#[derive(Debug)]
struct Sleeper {
    since: Instant,
    waker: Waker,
}

/// Keeps a connection in the idle set until the guard is dropped or the connection is evicted.
#[derive(Debug)]
pub(crate) struct Idle<'a> {
    set: &'a IdleSet,
    number: u64,
}

impl IdleSet {
    /// Creates a set with a capacity of `max` connections, or of one if `max` is zero.
    pub(crate) fn new(clock: Clock, max: usize) -> Self {
        Self {
            clock,
            max: max.max(1),
            next: Cell::new(0),
            waiting: RefCell::default(),
            is_closed: Cell::new(false),
        }
    }

    /// Registers a connection that has become idle.
    pub(crate) fn enter(&self) -> Idle<'_> {
        let number = self.next.get();
        self.next.set(number + 1);

        if !self.is_closed.get() {
            let since = self.clock.now();
            let waker = Waker::noop().clone();
            self.waiting
                .borrow_mut()
                .insert(number, Sleeper { since, waker });
            if self.waiting.borrow().len() > self.max {
                self.end_longest();
            }
        }

        Idle { set: self, number }
    }

    /// Evicts the connection that has been idle the longest. Returns `false` if the set is empty.
    pub(crate) fn end_longest(&self) -> bool {
        let Some((_, longest)) = self.waiting.borrow_mut().pop_first() else {
            return false;
        };
        longest.waker.wake();
        true
    }

    /// Evicts all connections that have been idle for [`IDLE_TIMEOUT`] or longer.
    pub(crate) fn end_overdue(&self) {
        let now = self.clock.now();
        let is_overdue = |waiting: &Sleeper| now.saturating_since(waiting.since) >= MAX_IDLE;
        while self
            .waiting
            .borrow()
            .values()
            .next()
            .is_some_and(is_overdue)
        {
            self.end_longest();
        }
    }

    /// Returns whether [`IdleConnections::close`] has been called, which means that the server is
    /// shutting down.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    /// Evicts all idle connections. Connections that become idle later are evicted immediately.
    pub(crate) fn close(&self) {
        self.is_closed.set(true);
        while self.end_longest() {}
    }
}

impl Idle<'_> {
    /// Returns `Ready` once the connection has been evicted and must close.
    pub(crate) fn poll_ended(&self, cx: &mut Context<'_>) -> Poll<()> {
        match self.set.waiting.borrow_mut().get_mut(&self.number) {
            Some(waiting) => {
                waiting.waker.clone_from(cx.waker());
                Poll::Pending
            }
            None => Poll::Ready(()),
        }
    }
}

impl Drop for Idle<'_> {
    fn drop(&mut self) {
        self.set.waiting.borrow_mut().remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use futures::task::noop_waker_ref;

    use super::*;

    fn is_ended(idle: &Idle<'_>) -> bool {
        idle.poll_ended(&mut Context::from_waker(noop_waker_ref()))
            .is_ready()
    }

    #[test]
    fn one_connection_too_many_ends_the_longest_wait() {
        let set = IdleSet::new(Clock::system(), 2);
        let first = set.enter();
        let second = set.enter();
        assert!(!is_ended(&first) && !is_ended(&second));

        let third = set.enter();
        assert!(is_ended(&first) && !is_ended(&second) && !is_ended(&third));

        drop(second);
        let fourth = set.enter();
        assert!(!is_ended(&third) && !is_ended(&fourth));
    }

    #[test]
    fn waits_are_bounded() {
        let (clock, hand) = Clock::manual();
        let set = IdleSet::new(clock, 9);
        let first = set.enter();
        hand.advance(MAX_IDLE / 2);
        let second = set.enter();

        hand.advance(MAX_IDLE / 2);
        set.end_overdue();
        assert!(is_ended(&first) && !is_ended(&second));

        set.close();
        assert!(is_ended(&second) && is_ended(&set.enter()));
    }
}
