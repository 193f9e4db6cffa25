//! The engine: every lock of this sidecar, behind plain method calls.
//!
//! It runs on one thread: the state is behind an [`Rc`] and never borrowed across an await. Each key of a policy has
//! one [`pawl_lock::slot::Slot`]. The engine gives it events, carries out its actions, and keeps everything that a slot
//! must not know: secret handles, leases over several keys, limits, streams, metrics.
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
    time::Duration,
};

use pawl_kit::{admin::Readiness, clock::Clock};
use pawl_lock::{
    FencingToken, Key, Owner,
    backend::FenceVerdict,
    slot::{Confirmation, RenewRefusal},
};

pub use apply::{Applied, SWITCH_TIMEOUT};
pub use ending::{Ending, OnTerm};
pub use error::{EngineError, Field, FieldProblem, LeaseError, Limit};
pub use find::PolicySelector;
pub use handle::{AttachGuard, WaiterHandle};
pub use lease::{Granted, KeyGrant, LeaseEvent, LeaseEvents, LeaseInfo};
pub use lease_id::LeaseId;
pub use options::{Keys, MAX_KEYS, Options};
pub use owner::Connected;
pub use policy::Policy;
pub use report::{FileFault, StatusBoard};
pub use runner::EngineFailure;
pub use settings::{BackendConfig, OpenError, Opener, Origin, Settings};
pub use view::{HolderInfo, KeyInfo, KeyRow, LeaseRow, PolicyView};

use crate::metrics::Metrics;
use mailbox::Bell;
use renew::Renewing;
use report::Reporter;
use state::EngineState;

mod acquire;
mod apply;
mod call;
mod ended;
mod ending;
mod error;
mod find;
mod grant;
mod handle;
mod health;
mod keeper;
mod lease;
mod lease_id;
mod leases;
mod mailbox;
mod options;
mod owner;
mod policy;
mod release;
mod renew;
mod report;
mod runner;
mod service;
mod settings;
mod settle;
mod several;
mod show;
mod slots;
mod state;
mod tally;
mod timers;
mod touch;
mod view;
mod waiters;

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
    bell: Arc<Bell>,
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
        let bell = Arc::<Bell>::default();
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
    pub fn set_faults(&self, faults: Vec<FileFault>) {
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

    /// Whether any policy asks for the pod's bearer token (`sidecar.auth: Token`). See [`Policy::requires_token`].
    pub fn requires_token(&self) -> bool {
        let state = self.state();
        state
            .policies
            .values()
            .any(|policy| policy.requires_token())
    }

    /// Whether the policy of this lease asks for the pod's bearer token. An unknown id needs none. Unlike
    /// [`Engine::lease`], this call does not count as a sign of the owner's life.
    pub fn lease_requires_token(&self, id: &LeaseId) -> bool {
        let state = self.state();
        let lease = state.leases.get(id);
        lease.is_ok_and(|lease| lease.service.settings.borrow().requires_token)
    }

    /// Whether the sidecar is shutting down: [`Engine::begin`] answers [`EngineError::Draining`].
    pub fn is_draining(&self) -> bool {
        self.state().is_draining()
    }

    /// Requests a lease over one key or several, all or none. Validates the request and queues it. If no server has to
    /// be asked, the first poll of [`WaiterHandle`] returns the answer.
    ///
    /// # Errors
    /// All errors that need no waiting: [`EngineError::Invalid`], [`EngineError::KeyNotAllowed`],
    /// [`EngineError::Limit`], [`EngineError::PolicyRefused`], [`EngineError::PolicyDraining`],
    /// [`EngineError::Draining`], and [`EngineError::UnknownPolicy`] if the policy was removed since it was found.
    pub fn begin(
        &self,
        policy: &Rc<Policy>,
        keys: impl Into<Keys>,
        options: Options,
    ) -> Result<WaiterHandle, EngineError> {
        let now = self.clock().now();
        let mut state = self.state();
        let service = state.serving(policy)?;
        let begun = state.begin(now, Rc::clone(&service), keys.into(), options);
        drop(state);
        match begun {
            Ok(waiter) => Ok(WaiterHandle::new(self.clone(), waiter)),
            Err(error) => {
                service.metrics.refused(error.category());
                Err(error)
            }
        }
    }

    /// [`Engine::begin`], awaited. Cancel safe: dropping it gives up the place, or releases a grant that raced.
    ///
    /// # Errors
    /// Those of [`Engine::begin`] and of [`WaiterHandle`].
    pub async fn acquire(
        &self,
        policy: &Rc<Policy>,
        keys: impl Into<Keys>,
        options: Options,
    ) -> Result<Granted, EngineError> {
        self.begin(policy, keys, options)?.await
    }

    /// A lease as it is now. Counts as a sign of its owner's life.
    ///
    /// # Errors
    /// [`LeaseError::Unknown`], [`LeaseError::Lost`], [`LeaseError::Released`].
    pub fn lease(&self, id: &LeaseId) -> Result<LeaseInfo, LeaseError> {
        let now = self.clock().now();
        self.state().touch(now, id)
    }

    /// Extends a lease, to a new ttl if one is given. Dropping the future does not cancel the renewal.
    ///
    /// # Errors
    /// Those of [`Engine::lease`], and [`LeaseError::Invalid`], [`LeaseError::Limit`], [`LeaseError::Backend`]. After a
    /// backend error the lease remains valid until its deadline. If only some keys of a lease were extended, the
    /// lease's deadline is the earliest of its keys.
    pub async fn renew(
        &self,
        id: &LeaseId,
        ttl: Option<Duration>,
    ) -> Result<LeaseInfo, LeaseError> {
        let now = self.clock().now();
        let Renewing { answers, ttl } = self.state().renew(now, id, ttl)?;
        let mut refusal = None;
        for answer in answers {
            // A slot is dropped without an answer only after its lease was lost.
            if let Err(why) = answer.await.unwrap_or(Err(RenewRefusal::Unknown)) {
                refusal = Some(why);
            }
        }
        let now = self.clock().now();
        self.state().renewed(now, id, ttl, refusal)
    }

    /// Releases a lease. The lease ends at the first poll. Its hold is released, handed to the next waiter or retained
    /// in the background, unless `confirm` asks to wait for the backend's confirmation. Dropping the future does not
    /// cancel the release.
    ///
    /// # Errors
    /// [`LeaseError::Lost`] if the lease was lost before, because the caller must know that its last work was not
    /// protected; with `confirm` also if only the backend knows of the loss. [`LeaseError::Released`] if it was released
    /// before, unless the same call with `confirm` did that; [`LeaseError::Unknown`] once that is forgotten.
    /// [`LeaseError::Unconfirmed`] with `confirm` only: the lease has ended, but the backend has not answered. The same call
    /// waits for its next answer.
    pub async fn release(&self, id: &LeaseId, confirm: bool) -> Result<(), LeaseError> {
        match self.end(id, confirm)? {
            Some(sent) => sent.await,
            None => Ok(()),
        }
    }

    /// [`Engine::release`] in two steps: ends the lease, and returns what its caller must wait for, if anything.
    ///
    /// # Errors
    /// Those of [`Engine::release`].
    pub fn end(
        &self,
        id: &LeaseId,
        confirm: bool,
    ) -> Result<Option<impl Future<Output = Result<(), LeaseError>> + use<>>, LeaseError> {
        let now = self.clock().now();
        let mut state = self.state();
        let before = state.calls.len();
        let answers = state.release(now, id, confirm)?;
        if state.calls.len() == before && answers.is_none() {
            return Ok(None);
        }
        Ok(Some(async move {
            // The release is sent to the backend before the caller is answered, because the caller may then notify
            // another process, whose request must not reach the server first. In the first turn of the event loop
            // the releases of one moment are joined, in the second one they are written.
            for _ in 0..2 {
                tokio::task::yield_now().await;
            }
            let Some(mut answers) = answers else {
                return Ok(());
            };
            // Fails only after the last answer was seen.
            let _ = answers.changed().await;
            match answers.borrow().clone() {
                Some(Confirmation::Lost(reason)) => Err(LeaseError::Lost { reason }),
                Some(Confirmation::Unknown(error)) => Err(LeaseError::Unconfirmed { error }),
                Some(Confirmation::Released) | None => Ok(()),
            }
        }))
    }

    /// [`Engine::release`] for a `Drop`: releases a lease whose owner is gone. Does nothing if the lease has ended.
    pub fn give_up(&self, id: &LeaseId) {
        let now = self.clock().now();
        self.state().give_up(now, id);
    }

    /// Subscribes to the changes of a lease. For the state before the first change, call [`Engine::lease`] in the same
    /// step.
    ///
    /// # Errors
    /// [`LeaseError::Unknown`], [`LeaseError::Lost`], [`LeaseError::Released`].
    pub fn subscribe(&self, id: &LeaseId) -> Result<LeaseEvents, LeaseError> {
        let now = self.clock().now();
        self.state().subscribe(now, id)
    }

    /// Notes that a stream which stands for the lease's owner is open. The idle limit does not apply until the guard is
    /// dropped. Several streams may be open.
    ///
    /// # Errors
    /// [`LeaseError::Unknown`], [`LeaseError::Lost`], [`LeaseError::Released`].
    pub fn attach(&self, id: &LeaseId) -> Result<AttachGuard, LeaseError> {
        let now = self.clock().now();
        self.state().attach(now, id, true)?;
        Ok(AttachGuard::new(self.clone(), *id))
    }

    /// The holders of a key. The engine knows them if a lease of this sidecar holds the key; otherwise it asks the
    /// backend.
    ///
    /// # Errors
    /// [`EngineError::KeyNotAllowed`], [`EngineError::Backend`], [`EngineError::PolicyRefused`],
    /// [`EngineError::PolicyDraining`].
    pub async fn inspect(&self, policy: &Rc<Policy>, key: &Key) -> Result<KeyInfo, EngineError> {
        self.inspect_key(policy, key).await
    }

    /// The leases, holds and waiters of this sidecar under a policy.
    pub fn overview(&self, policy: &Rc<Policy>) -> PolicyView {
        let now = self.clock().now();
        self.state().overview(now, policy)
    }

    /// Compares a fencing token with the highest one ever presented for the key, and remembers the higher. Dropping the
    /// future does not cancel it: the outcome is then unknown.
    ///
    /// # Errors
    /// [`EngineError::KeyNotAllowed`], [`EngineError::Invalid`] for a token that was never granted,
    /// [`EngineError::Backend`], [`EngineError::PolicyRefused`], [`EngineError::PolicyDraining`].
    pub async fn fence(
        &self,
        policy: &Rc<Policy>,
        key: &Key,
        token: FencingToken,
    ) -> Result<FenceVerdict, EngineError> {
        self.compare_token(policy, key, token).await
    }
}

#[cfg(test)]
mod tests;
