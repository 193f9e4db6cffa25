//! The open backend of a policy, and the state that the engine keeps for it.

use std::{
    cell::{Cell, RefCell},
    cmp::Reverse,
    collections::{BinaryHeap, HashMap, VecDeque},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use pawl_crds::conditions::reasons;
use pawl_lock::{
    Backend, BackendError, FencingToken, Instant, Key,
    backend::{BackendProfile, RetryAdvice},
    slot::{RetentionStats, SlotConfig},
};
use tokio::sync::Notify;

use super::{health::Health, mailbox::Mailbox};
use crate::{
    engine::{
        EngineError, SlotId,
        settings::{BackendConfig, PolicySettings},
    },
    metrics::PolicyMetrics,
};

/// The retry delay suggested to callers when a quick retry cannot succeed.
const RARELY: Duration = Duration::from_secs(30);

/// The open backend of a policy, with its slots, health and counters. A policy has at most one at a
/// time.
#[derive(Debug)]
pub(crate) struct PolicyBackend {
    pub(crate) backend: Opened,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) metrics: PolicyMetrics,
    /// The most recent settings. Active leases keep the settings that they were granted with.
    pub(crate) settings: RefCell<Rc<PolicySettings>>,
    pub(crate) health: RefCell<Health>,
    pub(crate) retention: RefCell<RetentionStats>,
    /// The highest fencing token that this backend has granted to this sidecar.
    pub(crate) newest: Cell<FencingToken>,
    /// Tells the supervisor to run a health check early.
    pub(crate) check_now: Notify,
    /// Whether the backend has been used since the supervisor's last idle check.
    is_used: Cell<bool>,
    /// Wakes [`Self::wait_for_use`].
    used: Notify,
    pub(crate) slots: RefCell<HashMap<Key, SlotId>>,
    /// The slots whose last user has left, oldest first. These are the candidates for eviction. An
    /// entry may be stale if its slot is in use again or has been dropped.
    pub(crate) spare: RefCell<VecDeque<SlotId>>,
    /// The number of slots that have a lease or a waiter.
    pub(crate) active: Cell<usize>,
    pub(crate) waiters: Cell<usize>,
    /// The expiry times of the marks that this sidecar has written, earliest first.
    pub(crate) marks: RefCell<BinaryHeap<Reverse<Instant>>>,
    /// Whether the backend has stopped granting new leases. It is closed once its last slot is
    /// dropped.
    pub(crate) is_retiring: Cell<bool>,
    /// Stops the supervisor.
    pub(crate) closed: Notify,
}

/// A backend, its profile, and the configuration that it was opened with.
#[derive(Clone)]
pub(crate) struct Opened {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) profile: BackendProfile,
    pub(crate) config: BackendConfig,
}

impl std::fmt::Debug for Opened {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("OpenedBackend")
            .field(&self.profile.name)
            .finish()
    }
}

impl PolicyBackend {
    pub(crate) fn new(
        backend: Opened,
        mailbox: Mailbox,
        metrics: PolicyMetrics,
        settings: Rc<PolicySettings>,
    ) -> Self {
        Self {
            backend,
            mailbox: Arc::new(mailbox),
            metrics,
            settings: RefCell::new(settings),
            health: RefCell::default(),
            retention: RefCell::default(),
            newest: Cell::new(FencingToken::MIN),
            check_now: Notify::new(),
            is_used: Cell::new(false),
            used: Notify::new(),
            slots: RefCell::default(),
            spare: RefCell::default(),
            active: Cell::new(0),
            waiters: Cell::new(0),
            marks: RefCell::default(),
            is_retiring: Cell::new(false),
            closed: Notify::new(),
        }
    }

    /// Stops the supervisor and removes the backend's metric series. The backend must have no slots
    /// left.
    pub(crate) fn close(&self) {
        self.closed.notify_one();
        self.metrics.close();
    }

    /// Records a use of the backend. This postpones the idle disconnect, or makes the supervisor
    /// reconnect.
    pub(crate) fn note_use(&self) {
        if !self.is_used.replace(true) {
            self.used.notify_one();
        }
    }

    /// Returns whether the backend has been used since the last call. A backend that has slots now
    /// also counts as used for the next call.
    pub(crate) fn take_use(&self) -> bool {
        self.is_used.replace(!self.slots.borrow().is_empty())
    }

    /// Waits until the backend is used. This method is cancel safe.
    pub(crate) async fn next_use(&self) {
        while !self.is_used.get() {
            self.used.notified().await;
        }
    }

    pub(crate) fn settings(&self) -> Rc<PolicySettings> {
        Rc::clone(&self.settings.borrow())
    }

    /// Returns the configuration for the backend's slots. Retention is disabled if other sidecars
    /// have no way to request an idle hold.
    pub(crate) fn terms(&self) -> Arc<SlotConfig> {
        let settings = self.settings.borrow();
        if self.health.borrow().can_be_asked() && self.backend.profile.supports_retention {
            return Arc::clone(&settings.terms);
        }

        Arc::new(SlotConfig {
            retain: Duration::ZERO,
            ..SlotConfig::clone(&settings.terms)
        })
    }

    /// Wraps the error of a backend call, adding a retry delay for the caller.
    pub(crate) fn failure(&self, error: Arc<BackendError>) -> EngineError {
        let retry_after = self.retry_after(&error);
        EngineError::Backend { error, retry_after }
    }

    /// Returns how long a caller should wait before retrying after `error`. This is normally the
    /// policy's maximum backoff. It is longer if the error needs a configuration change or takes
    /// minutes to clear.
    pub(crate) fn retry_after(&self, error: &BackendError) -> Duration {
        match error.retry() {
            RetryAdvice::Backoff if error.reason() == Some(reasons::NODE_RESTARTED) => RARELY,
            RetryAdvice::Backoff => self
                .settings
                .borrow()
                .terms
                .retry
                .max
                .clamp(Duration::from_millis(100), Duration::from_mins(1)),
            RetryAdvice::Rarely => RARELY,
        }
    }
}
