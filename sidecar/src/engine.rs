//! The engine: every lock of this sidecar, behind plain method calls.
//!
//! It runs on one thread: the state is behind an [`Rc`] and never borrowed across an await. Each key of a policy has
//! one [`pawl_lock::slot::Slot`]. The engine gives it events, carries out its actions, and keeps everything that a slot
//! must not know: secret handles, leases over several keys, limits, streams, metrics.
//!
//! # Layout
//! * [`operations`]: the methods of [`Engine`], one file for each.
//! * [`state`]: the tables of slots, leases, waiters, timers and calls.
//! * [`driver`]: the task that polls backend calls and timers, and supervises the backends.
//! * The other files define the types of the engine's interface.
//!
//! # Guarantees
//! * A [`WaiterHandle`] that is dropped gives up its place at once, and a grant that raced is released (law 5).
//! * The state of a lease is computed against its deadline each time it is answered (law 3).
//! * Everything has a bound: see [`Limits`] (law 6).
//! * [`Engine::run`] owns every backend call and task; it ends only when the engine has drained (law 9).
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

/// The most entries of any list that the engine returns.
pub const MAX_LISTED: usize = 1000;

/// The number of a slot. That of a slot that was dropped finds no other.
type SlotId = slotmap::DefaultKey;
/// A map by ids that this process counts or draws. No caller can choose them, so their hash need not resist an attacker.
type IdMap<K, V> = HashMap<K, V, foldhash::fast::RandomState>;

/// Every lock of this sidecar; cheap to clone. See the [module](self).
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
    /// Whether the reporter's board is out of date.
    is_stale: Cell<bool>,
}

/// The parts of an engine.
#[derive(Debug)]
pub struct Config {
    /// The clock of all instants and deadlines.
    pub clock: Clock,
    /// The sidecar's name: the owner of leases whose caller names none.
    pub identity: Owner,
    /// The sidecar's own bounds.
    pub limits: Limits,
    /// Opens backends.
    pub opener: Box<dyn Opener>,
    /// The metrics that the engine counts in.
    pub metrics: Metrics,
    /// Shows policies that are not served, and the drain.
    pub readiness: Readiness,
}

/// The sidecar's own bounds, over all policies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Keys that are held, waited for or cleaned up after.
    pub keys: usize,
    /// Leases that are alive.
    pub leases: usize,
    /// Callers that wait.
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
    /// An engine without policies. It does nothing until [`Engine::run`] is polled.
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

    /// The state. It is never kept across an await, and nothing that runs while it is borrowed calls back into the
    /// engine.
    fn state(&self) -> RefMut<'_, EngineState> {
        self.inner.state.borrow_mut()
    }

    /// The board that `/status` shows.
    pub fn status(&self) -> StatusBoard {
        self.inner.reporter.borrow().board()
    }

    /// Sets the policy files that are refused. They replace those of the last call.
    pub fn set_faults(&self, faults: Vec<PolicyFileError>) {
        self.inner.reporter.borrow_mut().set_faults(faults);
        self.inner.is_stale.set(true);
        self.report(&self.state());
    }

    /// Sets the reason why no policy can be read, or clears it. `/readyz` reports it.
    pub fn set_unreadable(&self, why: Option<String>) {
        self.inner.reporter.borrow_mut().set_unreadable(why);
    }

    /// Marks the status as out of date, and wakes the engine's task to renew it.
    fn mark_stale(&self) {
        self.inner.is_stale.set(true);
        self.inner.bell.engine.wake();
    }

    fn report(&self, state: &EngineState) {
        if self.inner.is_stale.replace(false) {
            let policies = state.policies.values();
            let mut reporter = self.inner.reporter.borrow_mut();
            reporter.report(policies, state.is_draining());
        }
    }

    /// The clock of all instants and deadlines of this engine.
    pub fn clock(&self) -> &Clock {
        &self.inner.clock
    }

    /// Whether the policy of this lease asks for the pod's bearer token. An unknown id needs none. Unlike
    /// [`Engine::lease`], this call does not count as a sign of the owner's life.
    pub fn lease_requires_token(&self, id: &LeaseId) -> bool {
        let state = self.state();
        let lease = state.leases.get(id);
        lease.is_ok_and(|lease| lease.service.settings.borrow().requires_token)
    }
}

#[cfg(test)]
mod tests;
