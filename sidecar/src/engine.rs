//! The engine, which manages all locks of this sidecar and exposes them through plain method calls.
//!
//! The engine runs on a single thread. Its state lives behind an [`Rc`] and is never borrowed
//! across an await. Each key of a policy has one [`pawl_lock::slot::Slot`]. The engine sends events
//! to the slots and executes the actions that they return. It also owns everything that a single
//! slot must not know about: secret lease ids, multi-key leases, limits, streams and metrics.
//!
//! # Terms
//! * *Owner activity* is any request that refers to a lease.
//! * The *idle limit* (`lease.idle`) is how long an automatically renewed lease may go without
//!   owner activity before it is lost.
//! * A lease is *attached* while its owner has an event stream open, which suspends the idle limit.
//! * To *settle* is to deliver all queued events to the slots and execute the resulting actions.
//!
//! # Layout
//! Each folder has one subject, and imports only from those that this list has before it:
//!
//! * [`calls`]: every call to a backend, from its admission to its metrics.
//! * [`backend`]: the open backend of a policy, its health and its events.
//! * [`slots`]: the slot of each key.
//! * [`leases`]: what applications hold, and its history.
//! * [`waiters`]: the callers of an acquire, until their grant or refusal.
//! * [`checks`]: health checks, and what follows from their results.
//! * [`inspect`]: who holds and waits for keys, and whether a policy grants locks.
//! * [`runs`], [`permits`] and [`breaks`]: what is composed of the above.
//! * [`policies`]: adding, editing and removing policies.
//! * [`driver`]: the task that polls calls and timers, and supervises the backends.
//!
//! Two modules stand above all subjects: [`acquire`] dispatches an acquire to one of them, and
//! [`state`] owns their tables and delivers the slots' actions to them. The other files define the
//! types of the engine's interface.
//!
//! # Guarantees
//! * Dropping a [`WaiterHandle`] removes the waiter from the queue immediately, and releases a
//!   grant that raced with the drop (invariant: Cancellation).
//! * The state of a lease is computed from its deadline every time it is reported (invariant: Local
//!   deadlines).
//! * Every collection has a maximum size, see [`EngineLimits`] (invariant: Bounded resources).
//! * [`Engine::run`] owns every backend call and task, and returns only after the engine has
//!   drained (invariant: Owned tasks). Later queries need [`Engine::finish_open_requests`].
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
use tokio::sync::Semaphore;

pub use driver::EngineTaskError;
pub use error::{EngineError, FieldError, LimitKind, OverloadCause};
pub use inspect::policy_status::{Pause, PolicyStatus};
pub use key_info::{
    HolderInfo, KeyInfo, KeySummary, LeaseSummary, PolicyView, SignOfLife, WaiterSummary,
};
pub use lease_id::LeaseId;
pub use lease_info::{KeyGrant, LeaseEvent, LeaseEvents, LeaseInfo};
pub use leases::{get::AttachGuard, owner_liveness::ConnectionGuard, renew::RenewOptions};
pub use options::{AcquireKeys, AcquireOptions, MAX_KEYS, OnceOptions};
pub use policies::apply::{ApplyResult, WITHDRAWAL_TIMEOUT};
pub use policy::Policy;
pub use settings::{
    BackendConfig, BackendOpener, OpenError, OpenedBackend, PolicyOrigin, PolicySettings,
};
pub use shutdown::ShutdownOptions;
pub use status::{PolicyFileError, StatusBoard};
pub use waiters::handle::WaiterHandle;

use crate::metrics::Metrics;
use state::EngineState;
use status::StatusReporter;
use wakeups::Wakeups;

mod acquire;
mod backend;
mod breaks;
mod calls;
mod checks;
mod driver;
mod error;
mod inspect;
mod key_info;
mod lease_id;
mod lease_info;
mod leases;
mod options;
mod permits;
mod policies;
mod policy;
mod runs;
mod settings;
mod shared_state;
mod shutdown;
mod slots;
mod state;
mod status;
mod timers;
mod waiters;
mod wakeups;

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
    inner: Rc<EngineInner>,
}

#[derive(Debug)]
struct EngineInner {
    clock: Clock,
    opener: Box<dyn BackendOpener>,
    metrics: Metrics,
    wakeups: Arc<Wakeups>,
    state: RefCell<EngineState>,
    reporter: RefCell<StatusReporter>,
    /// Whether the published status is out of date.
    is_status_stale: Cell<bool>,
    /// Limits the health checks that run for requests.
    check_turns: Semaphore,
}

/// The dependencies and limits that an [`Engine`] is created with.
#[derive(Debug)]
pub struct EngineConfig {
    /// The clock that all instants and deadlines are measured on.
    pub clock: Clock,
    /// The sidecar's name, which is the default owner of a lease.
    pub identity: Owner,
    /// The limits that apply across all policies.
    pub limits: EngineLimits,
    /// Opens the backend of each policy.
    pub opener: Box<dyn BackendOpener>,
    /// The metrics that the engine updates.
    pub metrics: Metrics,
    /// Where the engine reports unhealthy policies and the start of the drain, for `/readyz`.
    pub readiness: Readiness,
}

/// The sidecar's own limits, which apply to all policies together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EngineLimits {
    /// The maximum number of keys that are held, waited for or still being cleaned up.
    pub keys: usize,
    /// The maximum number of active leases.
    pub leases: usize,
    /// The maximum number of waiting callers.
    pub waiters: usize,
}

impl Default for EngineLimits {
    fn default() -> Self {
        Self {
            keys: 40_000,
            leases: 40_000,
            waiters: 10_000,
        }
    }
}

impl Engine {
    /// Creates an engine without policies. It does no background work until [`Engine::run`] is
    /// polled.
    pub fn new(config: EngineConfig) -> Self {
        let EngineConfig {
            clock,
            identity,
            limits,
            opener,
            metrics,
            readiness,
        } = config;

        let reporter = StatusReporter::new(&identity, readiness);
        let wakeups = Arc::<Wakeups>::default();
        let state = EngineState::new(clock.clone(), identity, limits, Arc::clone(&wakeups));

        Self {
            inner: Rc::new(EngineInner {
                clock,
                opener,
                metrics,
                wakeups,
                state: RefCell::new(state),
                reporter: RefCell::new(reporter),
                is_status_stale: Cell::new(true),
                check_turns: Semaphore::new(checks::MAX_AWAITED_CHECKS),
            }),
        }
    }

    /// Borrows the state. The borrow must not be held across an await, and code that runs during
    /// the borrow must not call back into the engine.
    fn state(&self) -> RefMut<'_, EngineState> {
        self.inner.state.borrow_mut()
    }

    /// Replaces the keys in the log by their digests, for keys that are personal data.
    pub fn hash_keys_in_log(&self) {
        self.state().leases.history.hashes_keys = true;
    }

    /// Returns the board from which `/status` reads the latest report.
    pub fn status_board(&self) -> StatusBoard {
        self.inner.reporter.borrow().board()
    }

    /// Replaces the list of refused policy files, and publishes the new status.
    pub fn set_file_errors(&self, errors: Vec<PolicyFileError>) {
        self.inner.reporter.borrow_mut().set_file_errors(errors);
        self.inner.is_status_stale.set(true);
        self.refresh_status(&self.state());
    }

    /// Sets or clears the reason why no policy can be read. `/readyz` reports this reason.
    pub fn set_unreadable_reason(&self, reason: Option<String>) {
        self.inner
            .reporter
            .borrow_mut()
            .set_unreadable_reason(reason);
    }

    /// Marks the status as out of date, and wakes the driver so that it publishes a new one.
    fn mark_status_stale(&self) {
        self.inner.is_status_stale.set(true);
        self.inner.wakeups.driver.wake();
    }

    /// Publishes a new status if the current one is out of date.
    fn refresh_status(&self, state: &EngineState) {
        if self.inner.is_status_stale.replace(false) {
            let policies = state.policies.values();
            let mut reporter = self.inner.reporter.borrow_mut();
            reporter.publish(policies, state.is_draining());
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
        lease.is_ok_and(|lease| lease.backend.shared.settings.borrow().requires_token)
    }
}

#[cfg(test)]
mod tests;
