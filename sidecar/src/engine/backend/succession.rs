//! The replacement and the closing of a backend.
//!
//! An edit that keeps the storage location replaces the backend. The old one becomes a
//! *predecessor*: it gets no new acquires, and stays open until its last slot is dropped. The two
//! compete for keys at the server, as two sidecars would.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};

use pawl_lock::Key;
use tokio::sync::Notify;

use super::PolicyBackend;
use crate::engine::SlotId;

/// A backend's place among those that its policy has had.
#[derive(Debug, Default)]
pub(crate) struct Succession {
    /// The replaced backends that still have slots, oldest first. Only the newest backend has any.
    predecessors: RefCell<Vec<Rc<PolicyBackend>>>,
    is_replaced: Cell<bool>,
    /// Stops the supervisor.
    pub(crate) closed: Notify,
}

impl PolicyBackend {
    /// Makes `old` the newest predecessor of this new backend.
    pub(crate) fn succeed(&self, old: &Rc<Self>) {
        old.succession.is_replaced.set(true);
        let mut predecessors = old.succession.predecessors.take();
        predecessors.push(Rc::clone(old));
        self.succession.predecessors.replace(predecessors);
    }

    /// Returns whether this backend is a predecessor.
    pub(crate) const fn is_replaced(&self) -> bool {
        self.succession.is_replaced.get()
    }

    pub(crate) fn predecessor_count(&self) -> usize {
        self.succession.predecessors.borrow().len()
    }

    /// Returns the predecessors, followed by this backend.
    pub(crate) fn with_predecessors(self: &Rc<Self>) -> impl Iterator<Item = Rc<Self>> + use<> {
        let predecessors = self.succession.predecessors.borrow().clone();
        predecessors.into_iter().chain([Rc::clone(self)])
    }

    /// Returns whether the two backends are the same, or one has replaced the other.
    pub(crate) fn is_related_to(&self, other: &Self) -> bool {
        Rc::ptr_eq(&self.shared, &other.shared)
    }

    /// Returns the slots that a key has in this backend and its predecessors.
    pub(crate) fn slots_of(self: &Rc<Self>, key: &Key) -> impl Iterator<Item = SlotId> {
        self.with_predecessors()
            .filter_map(|backend| backend.slots.get(key))
    }

    /// Stops the supervisors of the predecessors that have no slots left, and drops them.
    pub(crate) fn close_empty_predecessors(&self) {
        let mut predecessors = self.succession.predecessors.borrow_mut();
        for empty in predecessors.extract_if(.., |old| old.slots.is_empty()) {
            empty.succession.closed.notify_one();
            // The gauges may still show the ages of the predecessor's oldest lease and waiter. Wake
            // this backend's supervisor, which does not update them while the backend is idle.
            self.client.usage.record();
        }
    }

    /// Stops the supervisor and removes the backend's metric series. The backend must have no slots
    /// or predecessors left.
    pub(crate) fn close(&self) {
        self.succession.closed.notify_one();
        self.shared.metrics.close();
    }
}
