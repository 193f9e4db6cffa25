//! The settings and counters of a policy, which outlast the replacement of its backend.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};

use super::settings::PolicySettings;
use crate::metrics::PolicyMetrics;

/// The state that a backend shares with its predecessors.
#[derive(Debug)]
pub(crate) struct SharedBackendState {
    pub(crate) metrics: Rc<PolicyMetrics>,
    /// The most recent settings. Active leases keep the settings that they were granted with.
    pub(crate) settings: RefCell<Rc<PolicySettings>>,
    /// The number of slots that have a lease or a waiter.
    pub(crate) active_slots: Cell<usize>,
    pub(crate) waiter_count: Cell<usize>,
    /// Whether the backend has stopped granting new leases. It is closed once its last slot is
    /// dropped.
    pub(crate) is_retiring: Cell<bool>,
}

impl SharedBackendState {
    pub(crate) fn new(metrics: PolicyMetrics, settings: Rc<PolicySettings>) -> Self {
        Self {
            metrics: Rc::new(metrics),
            settings: RefCell::new(settings),
            active_slots: Cell::new(0),
            waiter_count: Cell::new(0),
            is_retiring: Cell::new(false),
        }
    }
}
