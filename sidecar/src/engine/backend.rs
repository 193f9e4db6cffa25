//! The open backend of a policy, and the state that the engine keeps for it.

use std::{
    cell::{Cell, RefCell},
    collections::{HashMap, VecDeque},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use pawl_backends::redis::RECOVERY_PAUSE_NOTE;
use pawl_lock::{
    Backend, BackendError, Instant, Key,
    backend::{BackendProfile, CallOutcome, ErrorCategory, RetryAdvice},
    slot::{RetentionStats, SlotConfig},
};
use tokio::sync::Notify;

use super::{
    EngineError, LimitKind, SlotId,
    calls::{
        queues::{CallQueues, Lane, Ticket},
        window::{CallClass, CallEnd},
    },
    settings::{BackendConfig, PolicySettings},
};
use crate::metrics::PolicyMetrics;
use break_hints::BreakHints;
use health::BackendHealth;
use mailbox::Mailbox;

mod break_hints;
pub(super) mod health;
pub(super) mod mailbox;

/// The retry delay suggested to callers when a quick retry cannot succeed.
const LONG_RETRY_AFTER: Duration = Duration::from_secs(30);

/// The lower bound of a retry delay that is derived from the policy's backoff.
const MIN_RETRY_AFTER: Duration = Duration::from_millis(100);

/// The upper bound of a retry delay that is derived from the policy's backoff.
const MAX_RETRY_AFTER: Duration = Duration::from_mins(1);

/// The open backend of a policy, with its slots, health and counters.
///
/// An edit that keeps the storage location replaces the backend. The old one becomes a
/// *predecessor*: it gets no new acquires, and stays open until its last slot is dropped. The two
/// compete for keys at the server, as two sidecars would.
#[derive(Debug)]
pub(crate) struct PolicyBackend {
    pub(crate) opened: OpenedBackend,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) shared: Rc<SharedBackendState>,
    pub(crate) health: RefCell<BackendHealth>,
    /// Whether hints worked at the last check that did not fail. True before the first one.
    pub(crate) delivers_hints: Cell<bool>,
    /// The [refusal](BackendHealth::refusal) of the last check that did not fail.
    pub(crate) refusal: RefCell<Option<BackendError>>,
    /// When the last call of a slot failed, and with which error.
    pub(crate) last_error: RefCell<Option<(Instant, BackendError)>>,
    /// Limits the calls in flight.
    pub(crate) call_queues: RefCell<CallQueues>,
    /// How often retained holds were reused, which decides whether holds are retained.
    pub(crate) retention: RefCell<RetentionStats>,
    /// The keys for which the supervisor has to look for a request to break a lease.
    pub(crate) break_hints: BreakHints,
    /// Tells the supervisor to run a health check early.
    pub(crate) check_now: Notify,
    /// Whether the backend has been used since the supervisor's last idle check.
    was_used: Cell<bool>,
    /// Wakes [`Self::wait_for_use`].
    used: Notify,
    pub(crate) slots: RefCell<HashMap<Key, SlotId>>,
    /// The slots whose last lease or waiter has left, oldest first. These are the candidates for
    /// eviction. An entry may be stale if its slot is in use again or has been dropped.
    pub(crate) spare_slots: RefCell<VecDeque<SlotId>>,
    /// The replaced backends that still have slots, oldest first. Only the newest backend has any.
    pub(crate) predecessors: RefCell<Vec<Rc<Self>>>,
    /// Whether this backend is a predecessor.
    pub(crate) is_replaced: Cell<bool>,
    /// Stops the supervisor.
    pub(crate) closed: Notify,
}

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

/// A backend, its profile, and the configuration that it was opened with.
#[derive(Clone)]
pub(crate) struct OpenedBackend {
    pub(crate) client: Arc<dyn Backend>,
    pub(crate) profile: BackendProfile,
    pub(crate) config: BackendConfig,
}

impl OpenedBackend {
    pub(crate) fn new(client: Arc<dyn Backend>, config: &BackendConfig) -> Self {
        Self {
            profile: client.profile(),
            client,
            config: config.clone(),
        }
    }
}

impl std::fmt::Debug for OpenedBackend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("OpenedBackend")
            .field(&self.profile.name)
            .finish()
    }
}

impl PolicyBackend {
    pub(crate) fn new(
        opened: OpenedBackend,
        mailbox: Mailbox,
        shared: Rc<SharedBackendState>,
    ) -> Self {
        Self {
            call_queues: RefCell::new(CallQueues::new(&opened.profile)),
            opened,
            mailbox: Arc::new(mailbox),
            shared,
            health: RefCell::default(),
            delivers_hints: Cell::new(true),
            refusal: RefCell::default(),
            last_error: RefCell::default(),
            retention: RefCell::default(),
            break_hints: BreakHints::default(),
            check_now: Notify::new(),
            was_used: Cell::new(false),
            used: Notify::new(),
            slots: RefCell::default(),
            spare_slots: RefCell::default(),
            predecessors: RefCell::default(),
            is_replaced: Cell::new(false),
            closed: Notify::new(),
        }
    }

    /// Returns a backend that has this one as its newest predecessor.
    pub(crate) fn replace_with(self: &Rc<Self>, opened: OpenedBackend, mailbox: Mailbox) -> Self {
        self.is_replaced.set(true);
        let mut predecessors = self.predecessors.take();
        predecessors.push(Rc::clone(self));

        Self {
            predecessors: RefCell::new(predecessors),
            ..Self::new(opened, mailbox, Rc::clone(&self.shared))
        }
    }

    /// Returns the predecessors, followed by this backend.
    pub(crate) fn with_predecessors(self: &Rc<Self>) -> impl Iterator<Item = Rc<Self>> + use<> {
        let predecessors = self.predecessors.borrow().clone();
        predecessors.into_iter().chain([Rc::clone(self)])
    }

    /// Returns whether the two backends are the same, or one has replaced the other.
    pub(crate) fn is_related_to(&self, other: &Self) -> bool {
        Rc::ptr_eq(&self.shared, &other.shared)
    }

    /// Returns the slots that a key has in this backend and its predecessors.
    pub(crate) fn slots_of(self: &Rc<Self>, key: &Key) -> impl Iterator<Item = SlotId> {
        self.with_predecessors()
            .filter_map(|backend| backend.slots.borrow().get(key).copied())
    }

    /// Stops the supervisors of the predecessors that have no slots left, and drops them.
    pub(crate) fn close_empty_predecessors(&self) {
        let mut predecessors = self.predecessors.borrow_mut();
        for empty in predecessors.extract_if(.., |old| old.slots.borrow().is_empty()) {
            empty.closed.notify_one();
            // The gauges may still show the ages of the predecessor's oldest lease and waiter. Wake
            // this backend's supervisor, which does not update them while the backend is idle.
            self.record_use();
        }
    }

    /// Stops the supervisor and removes the backend's metric series. The backend must have no slots
    /// or predecessors left.
    pub(crate) fn close(&self) {
        self.closed.notify_one();
        self.shared.metrics.close();
    }

    /// Returns the error for a call that has timed out. It names the backend's address.
    pub(crate) fn timeout_error(&self) -> BackendError {
        let message = self.describe_silence();
        BackendError::new(ErrorCategory::Timeout, CallOutcome::Unknown, message)
    }

    /// Returns the error for a call that has expired in its queue. If other calls have succeeded
    /// since `queued_at`, the cause is the load, and the callers of new work must send less.
    pub(crate) fn queue_timeout_error(&self, lane: Lane, queued_at: Instant) -> BackendError {
        let not_sent = |cause: &str| {
            let message = format!("the request was not sent, because {cause}");
            BackendError::not_applied(ErrorCategory::Unavailable, message)
        };
        if !self
            .call_queues
            .borrow()
            .has_progress_since(lane, queued_at)
        {
            return not_sent(&format!("{} to earlier ones", self.describe_silence()));
        }

        let error = not_sent("too many requests to the backend are pending");
        match lane {
            Lane::Window(CallClass::Admitted | CallClass::New) => {
                error.with_reason(BackendError::QUEUE_TOO_LONG)
            }
            Lane::Window(CallClass::Completion) | Lane::Renewal => error,
        }
    }

    fn describe_silence(&self) -> String {
        match self.opened.config.spec.selected() {
            Some(backend) => format!("{backend} did not respond in time"),
            None => "the backend did not respond in time".to_owned(),
        }
    }

    /// Returns the ticket of a call that has ended at `now`.
    pub(crate) fn finish_call(&self, now: Instant, ticket: Ticket, end: CallEnd) {
        let mut queues = self.call_queues.borrow_mut();
        queues.finish(now, ticket, end, self.call_timeout());
    }

    /// Fails if new work must be refused, so that old work is not lost (invariant: Bounded
    /// resources).
    pub(crate) fn check_load(&self, now: Instant) -> Result<(), EngineError> {
        let cause = self.call_queues.borrow().overload(now, self.call_timeout());
        cause.map_or(Ok(()), |cause| Err(EngineError::overloaded(cause)))
    }

    /// Records a use of the backend. This postpones the idle disconnect, or makes the supervisor
    /// reconnect.
    pub(crate) fn record_use(&self) {
        if !self.was_used.replace(true) {
            self.used.notify_one();
        }
    }

    /// Returns whether the backend has been used since this method was last called, and clears the
    /// flag. The flag stays set while the backend has slots.
    pub(crate) fn take_was_used(&self) -> bool {
        self.was_used.replace(!self.slots.borrow().is_empty())
    }

    /// Waits until the backend is used. This method is cancel safe.
    pub(crate) async fn wait_for_use(&self) {
        while !self.was_used.get() {
            self.used.notified().await;
        }
    }

    pub(crate) fn settings(&self) -> Rc<PolicySettings> {
        Rc::clone(&self.shared.settings.borrow())
    }

    /// Returns the timeout of a call that belongs to no slot.
    pub(crate) fn call_timeout(&self) -> Duration {
        let settings = self.shared.settings.borrow();
        settings.slot_config.call_timeout_for(settings.ttl)
    }

    /// Returns the configuration for the backend's slots. Retention is disabled if other sidecars
    /// have no way to request an idle hold, or if the backend is replaced. Waiters poll sooner if
    /// no hint would wake them.
    pub(crate) fn slot_config(&self) -> Arc<SlotConfig> {
        let settings = self.shared.settings.borrow();
        let profile = &self.opened.profile;
        let delivers_hints = self.delivers_hints.get();
        if delivers_hints && profile.supports_retention && !self.is_replaced.get() {
            return Arc::clone(&settings.slot_config);
        }

        let mut config = SlotConfig::clone(&settings.slot_config);
        config.retain = Duration::ZERO;
        if !delivers_hints {
            config.min_poll_interval = profile.min_poll_interval;
            config.must_announce_reuse = false;
        }
        Arc::new(config)
    }

    /// Wraps the error of a backend call, adding a retry delay for the caller. A call that only the
    /// load has kept from being sent has reached a limit instead.
    pub(crate) fn wrap_error(&self, now: Instant, mut error: Arc<BackendError>) -> EngineError {
        if error.reason() == Some(BackendError::QUEUE_TOO_LONG)
            && error.outcome() == CallOutcome::NotApplied
        {
            let window_size = self.call_queues.borrow().window_size();
            return EngineError::limit_reached(LimitKind::Calls, window_size);
        }

        // A slot words the refusal of a pause without knowing its backend.
        if error.recovers_at().is_some() && self.opened.profile.name == BackendProfile::REDIS.name {
            error = Arc::new(Arc::unwrap_or_clone(error).with_note(RECOVERY_PAUSE_NOTE));
        }

        let retry_after = self.retry_after(now, &error);
        EngineError::Backend { error, retry_after }
    }

    /// Fails if the health checks forbid all new leases.
    pub(crate) fn check_may_grant(&self, now: Instant) -> Result<(), EngineError> {
        let refusal = self.refusal.borrow().clone();
        refusal.map_or(Ok(()), |error| Err(self.wrap_error(now, Arc::new(error))))
    }

    /// Returns how long a caller should wait before retrying after `error`. This is normally the
    /// policy's maximum backoff. It is longer if the error needs a configuration change, and it is
    /// the time that is left of a recovery pause.
    pub(crate) fn retry_after(&self, now: Instant, error: &BackendError) -> Duration {
        if let Some(until) = error.recovers_at() {
            return until.saturating_since(now);
        }

        match error.retry_advice() {
            RetryAdvice::Backoff => self
                .shared
                .settings
                .borrow()
                .slot_config
                .retry
                .max
                .clamp(MIN_RETRY_AFTER, MAX_RETRY_AFTER),
            RetryAdvice::Rarely => LONG_RETRY_AFTER,
        }
    }
}
