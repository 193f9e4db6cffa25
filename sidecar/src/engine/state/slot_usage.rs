//! Counts of the callers and leases that use a slot. Each count belongs to a value and ends with its drop, so that no
//! path through the engine can count a user out twice or forget it.

use std::{cell::Cell, rc::Rc};

use super::policy_backend::PolicyBackend;

/// The users of one slot. They count for the slot's policy too.
#[derive(Debug)]
pub(crate) struct Tally {
    service: Rc<PolicyBackend>,
    leases: Cell<u32>,
    waiters: Cell<u32>,
}

/// A waiter of a slot, counted for as long as this value lives.
#[derive(Debug)]
#[must_use = "dropping it counts the waiter out"]
pub(crate) struct WaiterCount(Rc<Tally>);

/// A lease or a taken key of a slot, counted for as long as this value lives.
#[derive(Debug)]
#[must_use = "dropping it counts the lease out"]
pub(crate) struct LeaseCount(Rc<Tally>);

impl Tally {
    pub(crate) fn new(service: Rc<PolicyBackend>) -> Rc<Self> {
        Rc::new(Self {
            service,
            leases: Cell::new(0),
            waiters: Cell::new(0),
        })
    }

    /// The number of leases and taken keys.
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

    fn enter(&self) {
        if self.is_unused() {
            let active = &self.service.active;
            active.set(active.get() + 1);
        }
    }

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
