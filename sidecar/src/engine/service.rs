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
    backend::{Profile, Retry},
    slot::{Retention, Terms},
};
use tokio::sync::Notify;

use super::{
    EngineError, SlotId,
    health::Health,
    mailbox::Mailbox,
    settings::{BackendConfig, Settings},
};
use crate::metrics::PolicyMetrics;

/// The retry time of callers if a retry cannot help soon.
const RARELY: Duration = Duration::from_secs(30);

/// A backend that was opened for a policy, with the slots on it. A policy has at most one at a time.
#[derive(Debug)]
pub(super) struct Service {
    pub(super) backend: Opened,
    pub(super) mailbox: Arc<Mailbox>,
    pub(super) metrics: PolicyMetrics,
    /// The newest settings. Running leases keep the terms of their grant.
    pub(super) settings: RefCell<Rc<Settings>>,
    pub(super) health: RefCell<Health>,
    pub(super) retention: RefCell<Retention>,
    /// The largest token that this sidecar was granted.
    pub(super) newest: Cell<FencingToken>,
    /// Asks the keeper to check the backend now.
    pub(super) check_now: Notify,
    /// Whether the backend was used since its keeper last looked.
    is_used: Cell<bool>,
    used: Notify,
    pub(super) slots: RefCell<HashMap<Key, SlotId>>,
    /// Slots that lost their last lease, oldest first. Some of them may be in use again, or gone.
    pub(super) spare: RefCell<VecDeque<SlotId>>,
    /// Slots with a lease or a waiter.
    pub(super) active: Cell<usize>,
    pub(super) waiters: Cell<usize>,
    /// When the marks end that this sidecar has written.
    pub(super) marks: RefCell<BinaryHeap<Reverse<Instant>>>,
    /// Whether nothing new is granted. The service is closed when its last slot is gone.
    pub(super) is_retiring: Cell<bool>,
    /// Ends its keeper.
    pub(super) closed: Notify,
}

/// A backend, its profile, and the configuration that it was opened with.
#[derive(Clone)]
pub(super) struct Opened {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) profile: Profile,
    pub(super) config: BackendConfig,
}

impl std::fmt::Debug for Opened {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Opened").field(&self.profile.name).finish()
    }
}

impl Service {
    pub(super) fn new(
        backend: Opened,
        mailbox: Mailbox,
        metrics: PolicyMetrics,
        settings: Rc<Settings>,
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
    pub(super) fn close(&self) {
        self.closed.notify_one();
        self.metrics.close();
    }

    /// Keeps the backend connected for another while, or has its keeper connect it.
    pub(super) fn note_use(&self) {
        if !self.is_used.replace(true) {
            self.used.notify_one();
        }
    }

    /// Whether the backend has been in use since the last call.
    pub(super) fn take_use(&self) -> bool {
        self.is_used.replace(!self.slots.borrow().is_empty())
    }

    /// Waits until the backend is used. Cancel safe.
    pub(super) async fn next_use(&self) {
        while !self.is_used.get() {
            self.used.notified().await;
        }
    }

    pub(super) fn settings(&self) -> Rc<Settings> {
        Rc::clone(&self.settings.borrow())
    }

    /// The terms of its slots. They retain nothing where other sidecars cannot ask for an idle hold.
    pub(super) fn terms(&self) -> Arc<Terms> {
        let settings = self.settings.borrow();
        if self.health.borrow().can_be_asked() && self.backend.profile.keeps_idle {
            return Arc::clone(&settings.terms);
        }
        Arc::new(Terms {
            retain: Duration::ZERO,
            ..Terms::clone(&settings.terms)
        })
    }

    /// A caller's error for a call that failed.
    pub(super) fn failure(&self, error: Arc<BackendError>) -> EngineError {
        let retry_after = self.retry_after(&error);
        EngineError::Backend { error, retry_after }
    }

    /// When a caller may retry after this error: after the policy's longest backoff, or later where only a change of
    /// configuration helps, or minutes have to pass.
    pub(super) fn retry_after(&self, error: &BackendError) -> Duration {
        match error.retry() {
            Retry::Backoff if error.reason() == Some(reasons::NODE_RESTARTED) => RARELY,
            Retry::Backoff => self
                .settings
                .borrow()
                .terms
                .retry
                .max
                .clamp(Duration::from_millis(100), Duration::from_mins(1)),
            Retry::Rarely => RARELY,
        }
    }
}
