//! Counts the waiters and leases that use a slot. Each user is counted by a guard that decrements
//! the count on drop, so no code path can decrement it twice or forget to.

use std::{cell::Cell, rc::Rc};

use super::policy_backend::PolicyBackend;

/// The number of leases and waiters of one slot. Every change also updates the totals of the slot's
/// policy.
#[derive(Debug)]
pub(crate) struct Tally {
    service: Rc<PolicyBackend>,
    leases: Cell<u32>,
    waiters: Cell<u32>,
}

/// Counts one waiter of a slot until it is dropped.
#[derive(Debug)]
#[must_use = "dropping the guard stops counting the waiter"]
pub(crate) struct WaiterCount(Rc<Tally>);

/// Counts one lease of a slot until it is dropped. A key that a multi-key waiter has already
/// acquired counts as a lease.
#[derive(Debug)]
#[must_use = "dropping the guard stops counting the lease"]
pub(crate) struct LeaseCount(Rc<Tally>);

impl Tally {
    pub(crate) fn new(service: Rc<PolicyBackend>) -> Rc<Self> {
        Rc::new(Self {
            service,
            leases: Cell::new(0),
            waiters: Cell::new(0),
        })
    }

    /// Returns the number of leases, including those held by multi-key waiters.
    pub(crate) fn leases(&self) -> u32 {
        self.leases.get()
    }

    pub(crate) fn waiters(&self) -> u32 {
        self.waiters.get()
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.leases() + self.waiters() == 0
    }

    pub(crate) fn add_waiter(self: &Rc<Self>) -> WaiterCount {
        self.enter();
        self.waiters.set(self.waiters() + 1);

        let service = &self.service;
        service.waiters.set(service.waiters.get() + 1);
        service.metrics.waiters.inc();

        WaiterCount(Rc::clone(self))
    }

    pub(crate) fn add_lease(self: &Rc<Self>) -> LeaseCount {
        self.enter();
        self.leases.set(self.leases() + 1);
        self.service.metrics.held.inc();
        LeaseCount(Rc::clone(self))
    }

    /// Counts the slot as active if it is getting its first user. Must be called before the user is
    /// added.
    fn enter(&self) {
        if self.is_unused() {
            let active = &self.service.active;
            active.set(active.get() + 1);
        }
    }

    /// Stops counting the slot as active if its last user is gone. Must be called after the user is
    /// removed.
    fn left(&self) {
        if self.is_unused() {
            let active = &self.service.active;
            active.set(active.get() - 1);
        }
    }
}

impl Drop for WaiterCount {
    fn drop(&mut self) {
        let tally = &self.0;
        tally.waiters.set(tally.waiters() - 1);

        let service = &tally.service;
        service.waiters.set(service.waiters.get() - 1);
        service.metrics.waiters.dec();

        tally.left();
    }
}

impl Drop for LeaseCount {
    fn drop(&mut self) {
        let tally = &self.0;
        tally.leases.set(tally.leases() - 1);
        tally.service.metrics.held.dec();
        tally.left();
    }
}
