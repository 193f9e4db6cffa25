//! The engine's state: three owners ([`Waiters`], [`Leases`], [`Slots`]), each with the counts of its own.
//!
//! The owners know nothing of each other. The files beside this one, one a concern, carry out what concerns several of
//! them, and [`EngineState::settle`] gives the slots their events.

use std::{collections::BTreeMap, rc::Rc, sync::Arc};

use futures::{future::LocalBoxFuture, stream::FuturesUnordered};
use pawl_kit::clock::Clock;
use pawl_lock::{Owner, PolicyName, slot::SlotAction};

use super::{
    EngineError, LeaseId, Limits,
    shutdown::OnTerm,
    state::{
        calls::Calls, lease_table::Leases, mailbox::Wakeups, policy::Policy,
        policy_backend::PolicyBackend, slots::Slots, timers::Timers, waiters::Waiters,
    },
};

pub(super) mod calls;
pub(super) mod ended_leases;
pub(super) mod health;
pub(super) mod lease_table;
pub(super) mod mailbox;
pub(super) mod policy;
pub(super) mod policy_backend;
pub(super) mod slot_usage;
pub(super) mod slots;
pub(super) mod timers;
pub(super) mod waiters;

/// The engine's state. Methods take `now`, which their caller read from the clock after its last wait.
#[derive(Debug)]
pub(crate) struct EngineState {
    pub(crate) clock: Clock,
    /// The owner of leases whose caller names none.
    pub(crate) identity: Owner,
    pub(crate) limits: Limits,
    pub(crate) policies: BTreeMap<PolicyName, Rc<Policy>>,
    pub(crate) waiters: Waiters,
    pub(crate) leases: Leases,
    pub(crate) slots: Slots,
    pub(crate) timers: Timers,
    pub(crate) calls: Calls,
    /// For each lease that is bound to a process: the lease when the process exits, or `None` if the lease ends first.
    pub(crate) bound: FuturesUnordered<LocalBoxFuture<'static, Option<LeaseId>>>,
    /// Services whose keeper the engine's task has to start.
    pub(crate) opened: Vec<Rc<PolicyBackend>>,
    pub(crate) stage: Stage,
    /// A buffer for the answers of slots, kept so that an event costs no allocation.
    pub(crate) actions: Vec<SlotAction>,
    /// Wakes the engine's task.
    pub(crate) bell: Arc<Wakeups>,
}

/// How far the engine is with its end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    Serving,
    /// New acquires are refused, and leases end.
    Draining(OnTerm),
    /// The backends had their time to confirm releases.
    Stopped,
}

impl EngineState {
    pub(crate) fn new(clock: Clock, identity: Owner, limits: Limits, bell: Arc<Wakeups>) -> Self {
        Self {
            clock,
            identity,
            limits,
            policies: BTreeMap::new(),
            waiters: Waiters::default(),
            leases: Leases::default(),
            slots: Slots::new(limits.keys, Arc::clone(&bell)),
            timers: Timers::new(Arc::clone(&bell)),
            calls: Calls::new(Arc::clone(&bell)),
            bound: FuturesUnordered::new(),
            opened: Vec::new(),
            stage: Stage::Serving,
            actions: Vec::new(),
            bell,
        }
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.stage != Stage::Serving
    }

    /// The service that grants leases under a policy now.
    pub(crate) fn serving(&self, policy: &Policy) -> Result<Rc<PolicyBackend>, EngineError> {
        if self.is_draining() {
            return Err(EngineError::Draining);
        }
        policy.serving()
    }

    /// The error for callers of a service that grants nothing new.
    pub(crate) fn draining(&self, service: &PolicyBackend) -> EngineError {
        match self.policies.get(&service.settings.borrow().name) {
            Some(policy) if !self.is_draining() => policy.draining(),
            _ => EngineError::Draining,
        }
    }
}
