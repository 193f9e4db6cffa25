//! One policy's backend, with the slots on it.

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

/// The retry time of callers if a retry cannot help soon.
const RARELY: Duration = Duration::from_secs(30);

/// A backend that was opened for a policy, with the slots on it. A policy has at most one at a time.
#[derive(Debug)]
pub(crate) struct PolicyBackend {
    pub(crate) backend: Opened,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) metrics: PolicyMetrics,
    /// The newest settings. Running leases keep the terms of their grant.
    pub(crate) settings: RefCell<Rc<PolicySettings>>,
    pub(crate) health: RefCell<Health>,
    pub(crate) retention: RefCell<RetentionStats>,
    /// The largest token that this sidecar was granted.
    pub(crate) newest: Cell<FencingToken>,
    /// Asks the keeper to check the backend now.
    pub(crate) check_now: Notify,
    /// Whether the backend was used since its keeper last looked.
    is_used: Cell<bool>,
    used: Notify,
    pub(crate) slots: RefCell<HashMap<Key, SlotId>>,
    /// Slots that lost their last lease, oldest first. Some of them may be in use again, or gone.
    pub(crate) spare: RefCell<VecDeque<SlotId>>,
    /// Slots with a lease or a waiter.
    pub(crate) active: Cell<usize>,
    pub(crate) waiters: Cell<usize>,
    /// When the marks end that this sidecar has written.
    pub(crate) marks: RefCell<BinaryHeap<Reverse<Instant>>>,
    /// Whether nothing new is granted. The service is closed when its last slot is gone.
    pub(crate) is_retiring: Cell<bool>,
    /// Ends its keeper.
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
        f.debug_tuple("Opened").field(&self.profile.name).finish()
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

    /// Ends its keeper and removes its series. It has no slots any more.
    pub(crate) fn close(&self) {
        self.closed.notify_one();
        self.metrics.close();
    }

    /// Keeps the backend connected for another while, or has its keeper connect it.
    pub(crate) fn note_use(&self) {
        if !self.is_used.replace(true) {
            self.used.notify_one();
        }
    }

    /// Whether the backend has been in use since the last call.
    pub(crate) fn take_use(&self) -> bool {
        self.is_used.replace(!self.slots.borrow().is_empty())
    }

    /// Waits until the backend is used. Cancel safe.
    pub(crate) async fn next_use(&self) {
        while !self.is_used.get() {
            self.used.notified().await;
        }
    }

    pub(crate) fn settings(&self) -> Rc<PolicySettings> {
        Rc::clone(&self.settings.borrow())
    }

    /// The terms of its slots. They retain nothing where other sidecars cannot ask for an idle hold.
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

    /// A caller's error for a call that failed.
    pub(crate) fn failure(&self, error: Arc<BackendError>) -> EngineError {
        let retry_after = self.retry_after(&error);
        EngineError::Backend { error, retry_after }
    }

    /// When a caller may retry after this error: after the policy's longest backoff, or later where only a change of
    /// configuration helps, or minutes have to pass.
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
