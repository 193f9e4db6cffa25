//! Counts the waiters and leases that use a slot. Each user is counted by a guard that decrements
//! the count on drop, so no code path can decrement it twice or forget to.

use std::{cell::Cell, rc::Rc};

use crate::engine::backend::PolicyBackend;

/// The number of leases and waiters of one slot. Every change also updates the totals of the slot's
/// policy.
#[derive(Debug)]
pub(crate) struct SlotUsage {
    backend: Rc<PolicyBackend>,
    leases: Cell<u32>,
    waiters: Cell<u32>,
}

/// Counts one waiter of a slot until it is dropped.
#[derive(Debug)]
#[must_use = "dropping the guard stops counting the waiter"]
pub(crate) struct WaiterGuard(Rc<SlotUsage>);

/// Counts one lease of a slot until it is dropped. A key that a multi-key waiter has already
/// acquired counts as a lease.
#[derive(Debug)]
#[must_use = "dropping the guard stops counting the lease"]
pub(crate) struct LeaseGuard(Rc<SlotUsage>);

impl SlotUsage {
    pub(crate) fn new(backend: Rc<PolicyBackend>) -> Rc<Self> {
        Rc::new(Self {
            backend,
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

    pub(crate) fn has_no_users(&self) -> bool {
        self.leases() + self.waiters() == 0
    }

    pub(crate) fn add_waiter(self: &Rc<Self>) -> WaiterGuard {
        self.activate_if_unused();
        self.waiters.set(self.waiters() + 1);

        let shared = &self.backend.shared;
        shared.waiter_count.set(shared.waiter_count.get() + 1);
        shared.metrics.waiters.inc();

        WaiterGuard(Rc::clone(self))
    }

    pub(crate) fn add_lease(self: &Rc<Self>) -> LeaseGuard {
        self.activate_if_unused();
        self.leases.set(self.leases() + 1);
        self.backend.shared.metrics.held.inc();
        LeaseGuard(Rc::clone(self))
    }

    /// Counts the slot as active if it is getting its first user. Must be called before the user is
    /// added.
    fn activate_if_unused(&self) {
        if self.has_no_users() {
            let active = &self.backend.shared.active_slots;
            active.set(active.get() + 1);
        }
    }

    /// Stops counting the slot as active if its last user is gone. Must be called after the user is
    /// removed.
    fn deactivate_if_unused(&self) {
        if self.has_no_users() {
            let active = &self.backend.shared.active_slots;
            active.set(active.get() - 1);
        }
    }
}

impl Drop for WaiterGuard {
    fn drop(&mut self) {
        let usage = &self.0;
        usage.waiters.set(usage.waiters() - 1);

        let shared = &usage.backend.shared;
        shared.waiter_count.set(shared.waiter_count.get() - 1);
        shared.metrics.waiters.dec();

        usage.deactivate_if_unused();
    }
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        let usage = &self.0;
        usage.leases.set(usage.leases() - 1);
        usage.backend.shared.metrics.held.dec();
        usage.deactivate_if_unused();
    }
}
