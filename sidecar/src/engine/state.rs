//! The engine's state. Its core is three tables, [`WaiterTable`], [`LeaseTable`] and [`SlotTable`],
//! each of which maintains its own counters.
//!
//! The tables do not refer to each other. Logic that spans several of them queues events for the
//! slots, and then calls [`EngineState::settle`] to deliver them.

use std::{collections::BTreeMap, rc::Rc, sync::Arc};

use pawl_kit::clock::Clock;
use pawl_lock::{Instant, Owner, PolicyName, slot::SlotAction};

use super::{
    EngineError, EngineLimits,
    backend::PolicyBackend,
    calls::executor::CallExecutor,
    leases::table::LeaseTable,
    policy::Policy,
    slots::{SlotTable, broadcasts::BroadcastQueue},
    timers::TimerQueue,
    waiters::table::WaiterTable,
    wakeups::Wakeups,
};

mod settle;

/// All mutable state of the engine. Methods that need the time take a `now`, which the caller must
/// have read from the clock after its last await.
#[derive(Debug)]
pub(crate) struct EngineState {
    pub(crate) clock: Clock,
    /// The default owner of a lease.
    pub(crate) identity: Owner,
    pub(crate) limits: EngineLimits,
    pub(crate) policies: BTreeMap<PolicyName, Rc<Policy>>,
    pub(crate) waiters: WaiterTable,
    pub(crate) leases: LeaseTable,
    pub(crate) slots: SlotTable,
    pub(crate) broadcasts: BroadcastQueue,
    pub(crate) timers: TimerQueue,
    pub(crate) calls: CallExecutor,
    /// Backends that were just opened. The driver starts a supervisor for each.
    pub(crate) new_backends: Vec<Rc<PolicyBackend>>,
    pub(crate) lifecycle: EngineLifecycle,
    /// When the gauges of ages are due for an update.
    pub(crate) next_report_at: Instant,
    /// A buffer for the actions that slots return. It is reused so that handling an event does not
    /// allocate.
    pub(crate) actions: Vec<SlotAction>,
    /// Wakes the driver.
    pub(crate) wakeups: Arc<Wakeups>,
}

/// The engine's progress from normal operation to shutdown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EngineLifecycle {
    /// The engine accepts new acquires.
    Serving,
    /// New acquires are refused, and the engine waits for the remaining leases to end.
    Draining,
    /// The timeout for confirming releases has passed, so the driver exits.
    Stopped,
}

impl EngineState {
    pub(crate) fn new(
        clock: Clock,
        identity: Owner,
        limits: EngineLimits,
        wakeups: Arc<Wakeups>,
    ) -> Self {
        Self {
            clock,
            identity,
            limits,
            policies: BTreeMap::new(),
            waiters: WaiterTable::default(),
            leases: LeaseTable::default(),
            slots: SlotTable::new(limits.keys, Arc::clone(&wakeups)),
            broadcasts: BroadcastQueue::default(),
            timers: TimerQueue::new(Arc::clone(&wakeups)),
            calls: CallExecutor::new(Arc::clone(&wakeups)),
            new_backends: Vec::new(),
            lifecycle: EngineLifecycle::Serving,
            next_report_at: Instant::default(),
            actions: Vec::new(),
            wakeups,
        }
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.lifecycle != EngineLifecycle::Serving
    }

    /// Returns the backend that currently grants leases under `policy`, or the reason why none
    /// does.
    pub(crate) fn serving_backend(
        &self,
        policy: &Policy,
    ) -> Result<Rc<PolicyBackend>, EngineError> {
        if self.is_draining() {
            return Err(EngineError::Draining);
        }
        policy.serving_backend()
    }

    /// Returns the error for an acquire on a draining backend. It tells the caller whether the
    /// whole sidecar or only the policy is draining.
    pub(crate) fn draining_error(&self, backend: &PolicyBackend) -> EngineError {
        match self.policies.get(&backend.shared.settings.borrow().name) {
            Some(policy) if !self.is_draining() => policy.draining_error(),
            _ => EngineError::Draining,
        }
    }
}
