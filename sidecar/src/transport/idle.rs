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
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// The set of idle connections. When it is over capacity, the connection that has been idle the
/// longest is evicted.
#[derive(Debug)]
pub(crate) struct IdleConnections {
    clock: Clock,
    capacity: usize,
    next_id: Cell<u64>,
    /// Ids are increasing, so the first entry has been idle the longest.
    entries: RefCell<BTreeMap<u64, IdleEntry>>,
    is_closed: Cell<bool>,
}

#[derive(Debug)]
struct IdleEntry {
    since: Instant,
    waker: Waker,
}

/// Keeps a connection in the idle set until the guard is dropped or the connection is evicted.
#[derive(Debug)]
pub(crate) struct IdleGuard<'a> {
    set: &'a IdleConnections,
    id: u64,
}

impl IdleConnections {
    /// Creates a set with a capacity of `max` connections, or of one if `max` is zero.
    pub(crate) fn new(clock: Clock, max: usize) -> Self {
        Self {
            clock,
            capacity: max.max(1),
            next_id: Cell::new(0),
            entries: RefCell::default(),
            is_closed: Cell::new(false),
        }
    }

    /// Registers a connection that has become idle.
    pub(crate) fn register(&self) -> IdleGuard<'_> {
        let id = self.next_id.get();
        self.next_id.set(id + 1);

        if !self.is_closed.get() {
            let since = self.clock.now();
            let waker = Waker::noop().clone();
            self.entries
                .borrow_mut()
                .insert(id, IdleEntry { since, waker });
            if self.entries.borrow().len() > self.capacity {
                self.evict_oldest();
            }
        }

        IdleGuard { set: self, id }
    }

    /// Evicts the connection that has been idle the longest. Returns `false` if the set is empty.
    pub(crate) fn evict_oldest(&self) -> bool {
        let Some((_, oldest)) = self.entries.borrow_mut().pop_first() else {
            return false;
        };
        oldest.waker.wake();
        true
    }

    /// Evicts all connections that have been idle for [`IDLE_TIMEOUT`] or longer.
    pub(crate) fn evict_expired(&self) {
        let now = self.clock.now();
        let is_expired = |entry: &IdleEntry| now.saturating_since(entry.since) >= IDLE_TIMEOUT;
        while self
            .entries
            .borrow()
            .values()
            .next()
            .is_some_and(is_expired)
        {
            self.evict_oldest();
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
        while self.evict_oldest() {}
    }
}

impl IdleGuard<'_> {
    /// Returns `Ready` once the connection has been evicted and must close.
    pub(crate) fn poll_evicted(&self, cx: &mut Context<'_>) -> Poll<()> {
        match self.set.entries.borrow_mut().get_mut(&self.id) {
            Some(entry) => {
                entry.waker.clone_from(cx.waker());
                Poll::Pending
            }
            None => Poll::Ready(()),
        }
    }
}

impl Drop for IdleGuard<'_> {
    fn drop(&mut self) {
        self.set.entries.borrow_mut().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use futures::task::noop_waker_ref;

    use super::*;

    fn is_evicted(idle: &IdleGuard<'_>) -> bool {
        idle.poll_evicted(&mut Context::from_waker(noop_waker_ref()))
            .is_ready()
    }

    #[test]
    fn exceeding_the_capacity_evicts_the_oldest_connection() {
        let set = IdleConnections::new(Clock::system(), 2);
        let first = set.register();
        let second = set.register();
        assert!(!is_evicted(&first) && !is_evicted(&second));

        let third = set.register();
        assert!(is_evicted(&first) && !is_evicted(&second) && !is_evicted(&third));

        drop(second);
        let fourth = set.register();
        assert!(!is_evicted(&third) && !is_evicted(&fourth));
    }

    #[test]
    fn connections_are_evicted_on_timeout_and_on_close() {
        let (clock, time) = Clock::manual();
        let set = IdleConnections::new(clock, usize::MAX);
        let first = set.register();
        time.advance(IDLE_TIMEOUT / 2);
        let second = set.register();

        time.advance(IDLE_TIMEOUT / 2);
        set.evict_expired();
        assert!(is_evicted(&first) && !is_evicted(&second));

        set.close();
        assert!(is_evicted(&second) && is_evicted(&set.register()));
    }
}
