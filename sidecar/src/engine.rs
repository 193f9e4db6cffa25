//! The engine, which manages all locks of this sidecar and exposes them through plain method calls.
//!
//! The engine runs on a single thread. Its state lives behind an [`Rc`] and is never borrowed
//! across an await. Each key of a policy has one [`pawl_lock::slot::Slot`]. The engine sends events
//! to the slots and executes the actions that they return. It also owns everything that a single
//! slot must not know about: secret lease ids, multi-key leases, limits, streams and metrics.
//!
//! # Layout
//! * [`operations`]: the methods of [`Engine`], grouped by operation.
//! * [`state`]: the tables of slots, leases, waiters, timers and backend calls.
//! * [`driver`]: the task that polls backend calls and timers, and supervises the backends.
//! * The other modules define the types of the engine's public interface.
//!
//! # Guarantees
//! * Dropping a [`WaiterHandle`] removes the waiter from the queue immediately, and releases a
//!   grant that raced with the drop (invariant: Cancellation).
//! * The state of a lease is computed from its deadline every time it is reported (invariant: Local
//!   deadlines).
//! * Every collection has a maximum size, see [`EngineLimits`] (invariant: Bounded resources).
//! * [`Engine::run`] owns every backend call and task, and returns only after the engine has
//!   drained (invariant: Owned tasks).
//!
//! # Must not depend on
//! HTTP, JSON, files, signals.

use std::{
    cell::{Cell, RefCell, RefMut},
    collections::HashMap,
    rc::Rc,
    sync::Arc,
};

use pawl_kit::{admin::Readiness, clock::Clock};
use pawl_lock::Owner;

pub use driver::EngineFailure;
pub use error::{EngineError, FieldProblem, Limit};
pub use key_info::{HolderInfo, KeyInfo, KeyRow, LeaseRow, PolicyView};
pub use lease_id::LeaseId;
pub use lease_info::{KeyGrant, LeaseEvent, LeaseEvents, LeaseInfo};
pub use operations::{
    apply_policy::{Applied, SWITCH_TIMEOUT},
    handle::{AttachGuard, WaiterHandle},
    once::DEFAULT_KEEP,
    owner_liveness::Connected,
};
pub use options::{AcquireOptions, Keys, MAX_KEYS};
pub use settings::{BackendConfig, OpenError, Opener, Origin, PolicySettings};
pub use shutdown::{OnTerm, ShutdownOptions};
pub use state::policy::Policy;
pub use status::{PolicyFileError, StatusBoard};

use crate::metrics::Metrics;
use state::{EngineState, mailbox::Wakeups};
use status::Reporter;

mod driver;
mod error;
mod key_info;
mod lease_id;
mod lease_info;
mod operations;
mod options;
mod settings;
mod shutdown;
mod state;
mod status;

/// The maximum number of entries in any list that the engine returns.
pub const MAX_LISTED: usize = 1000;

/// Identifies a slot. A stale id never matches a new slot.
type SlotId = slotmap::DefaultKey;

/// A map keyed by ids that this process generates. Callers cannot choose these ids, so the hash
/// function does not have to resist collision attacks.
type IdMap<K, V> = HashMap<K, V, foldhash::fast::RandomState>;

/// A handle to the engine, which manages all locks of this sidecar. It is cheap to clone. See the
/// [module documentation](self).
#[derive(Clone, Debug)]
pub struct Engine {
    inner: Rc<Inner>,
}

#[derive(Debug)]
struct Inner {
    clock: Clock,
    opener: Box<dyn Opener>,
    metrics: Metrics,
    bell: Arc<Wakeups>,
    state: RefCell<EngineState>,
    reporter: RefCell<Reporter>,
    /// Whether the published status is out of date.
    is_stale: Cell<bool>,
}

/// The dependencies and limits that an [`Engine`] is created with.
#[derive(Debug)]
pub struct Config {
    /// The clock that all instants and deadlines are measured on.
    pub clock: Clock,
    /// The sidecar's name, which is the default owner of a lease.
    pub identity: Owner,
    /// The limits that apply across all policies.
    pub limits: Limits,
    /// Opens the backend of each policy.
    pub opener: Box<dyn Opener>,
    /// The metrics that the engine updates.
    pub metrics: Metrics,
    /// Where the engine reports unhealthy policies and the start of the drain.
    pub readiness: Readiness,
}

/// The sidecar's own limits, which apply to all policies together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The maximum number of keys that are held, waited for or still being cleaned up.
    pub keys: usize,
    /// The maximum number of active leases.
    pub leases: usize,
    /// The maximum number of waiting callers.
    pub waiters: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            keys: 100_000,
            leases: 100_000,
            waiters: 20_000,
        }
    }
}

impl Engine {
    /// Creates an engine without policies. It does no background work until [`Engine::run`] is
    /// polled.
    pub fn new(config: Config) -> Self {
        let Config {
            clock,
            identity,
            limits,
            opener,
            metrics,
            readiness,
        } = config;

        let reporter = Reporter::new(&identity, readiness);
        let bell = Arc::<Wakeups>::default();
        let state = EngineState::new(clock.clone(), identity, limits, Arc::clone(&bell));

        Self {
            inner: Rc::new(Inner {
                clock,
                opener,
                metrics,
                bell,
                state: RefCell::new(state),
                reporter: RefCell::new(reporter),
                is_stale: Cell::new(true),
            }),
        }
    }

    /// Borrows the state. The borrow must not be held across an await, and code that runs during
    /// the borrow must not call back into the engine.
    fn state(&self) -> RefMut<'_, EngineState> {
        self.inner.state.borrow_mut()
    }

    /// Returns the board from which `/status` reads the latest report.
    pub fn status(&self) -> StatusBoard {
        self.inner.reporter.borrow().board()
    }

    /// Replaces the list of refused policy files, and publishes the new status.
    pub fn set_faults(&self, faults: Vec<PolicyFileError>) {
        self.inner.reporter.borrow_mut().set_faults(faults);
        self.inner.is_stale.set(true);
        self.report(&self.state());
    }

    /// Sets or clears the reason why no policy can be read. `/readyz` reports this reason.
    pub fn set_unreadable(&self, why: Option<String>) {
        self.inner.reporter.borrow_mut().set_unreadable(why);
    }

    /// Marks the status as out of date, and wakes the driver so that it publishes a new one.
    fn mark_stale(&self) {
        self.inner.is_stale.set(true);
        self.inner.bell.engine.wake();
    }

    /// Publishes a new status if the current one is out of date.
    fn report(&self, state: &EngineState) {
        if self.inner.is_stale.replace(false) {
            let policies = state.policies.values();
            let mut reporter = self.inner.reporter.borrow_mut();
            reporter.report(policies, state.is_draining());
        }
    }

    /// Returns the clock that all instants and deadlines of this engine are measured on.
    pub fn clock(&self) -> &Clock {
        &self.inner.clock
    }

    /// Returns whether the policy of this lease requires the pod's bearer token, or `false` if the
    /// id is unknown. Unlike [`Engine::get_lease`], this call does not count as owner activity.
    pub fn lease_requires_token(&self, id: &LeaseId) -> bool {
        let state = self.state();
        let lease = state.leases.get(id);
        lease.is_ok_and(|lease| lease.service.settings.borrow().requires_token)
    }
}

#[cfg(test)]
mod tests;
