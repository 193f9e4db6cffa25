//! Tracks connections that are waiting for a request, so that they can make room for new ones.
//!
//! Neither their number nor their idle time has a limit of its own. A caller may send a request
//! just as its connection is closed, and many clients do not repeat that request.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    task::{Context, Poll, Waker},
};

/// The set of idle connections.
#[derive(Debug, Default)]
pub(crate) struct IdleConnections {
    next_id: Cell<u64>,
    /// Ids are increasing, so the first entry has been idle the longest.
    entries: RefCell<BTreeMap<u64, Waker>>,
    is_closed: Cell<bool>,
}

/// Keeps a connection in the idle set until the guard is dropped or the connection is evicted.
#[derive(Debug)]
pub(crate) struct IdleGuard<'a> {
    set: &'a IdleConnections,
    id: u64,
}

impl IdleConnections {
    /// Registers a connection that has become idle.
    pub(crate) fn register(&self) -> IdleGuard<'_> {
        let id = self.next_id.get();
        self.next_id.set(id + 1);

        if !self.is_closed.get() {
            self.entries.borrow_mut().insert(id, Waker::noop().clone());
        }

        IdleGuard { set: self, id }
    }

    /// Evicts the connection that has been idle the longest. Returns `false` if the set is empty.
    pub(crate) fn evict_oldest(&self) -> bool {
        let Some((_, oldest)) = self.entries.borrow_mut().pop_first() else {
            return false;
        };
        oldest.wake();
        true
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
            Some(waker) => {
                waker.clone_from(cx.waker());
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
    fn closing_evicts_present_and_future_connections() {
        let set = IdleConnections::default();
        let idle = set.register();
        assert!(!is_evicted(&idle));

        set.close();
        assert!(is_evicted(&idle) && is_evicted(&set.register()));
    }
}
