//! The engine's only handle to a backend, which records what the calls to it show.

use std::{
    cell::{Cell, RefCell},
    fmt,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use pawl_backends::RECORD_FULL;
use pawl_kit::clock::Clock;
use pawl_lock::{
    Backend, BackendError, Instant, Key, Ttl,
    backend::{
        BackendProfile, ErrorCategory, EventHandler, Finding, RetryAdvice, SafetyClass,
        status_reasons,
    },
};
use tokio::sync::Notify;

use super::{
    call::{Call, Response},
    in_flight::InFlightCall,
    queues::CallQueues,
    usage::Usage,
    window::CallEnd,
};
use crate::{
    engine::{EngineError, OpenedBackend, settings::Explainer, shared_state::SharedBackendState},
    metrics::BackendOperation,
};

/// A call counts as slow if it takes longer than its timeout divided by this.
const SLOW_CALL_DIVISOR: u32 = 4;

/// An open backend, with the state of the calls to it.
pub(crate) struct BackendClient {
    pub(crate) profile: BackendProfile,
    pub(crate) usage: Usage,
    /// Notified when a call contradicts the last health check.
    pub(crate) check_requested: Notify,
    pub(super) backend: Arc<dyn Backend>,
    /// What the errors call the server.
    pub(super) server: String,
    pub(super) shared: Rc<SharedBackendState>,
    pub(super) queues: RefCell<CallQueues>,
    explain: Explainer,
    /// When the last call other than a health check failed, and with which error.
    last_error: RefCell<Option<(Instant, BackendError)>>,
    /// When the last acquire ended, if it failed with an error that somebody has to fix.
    refused_acquire: RefCell<Option<(Instant, BackendError)>>,
    /// Whether the last health check found that locks can be granted. True before the first one.
    was_ready: Cell<bool>,
}

impl BackendClient {
    pub(crate) fn new(
        opened: OpenedBackend,
        server: String,
        shared: Rc<SharedBackendState>,
    ) -> Self {
        let OpenedBackend { backend, explain } = opened;
        let profile = backend.profile();

        Self {
            queues: RefCell::new(CallQueues::new(&profile)),
            profile,
            usage: Usage::default(),
            check_requested: Notify::new(),
            backend,
            server,
            shared,
            explain,
            last_error: RefCell::default(),
            refused_acquire: RefCell::default(),
            was_ready: Cell::new(true),
        }
    }

    /// Returns the timeout of a call that belongs to no slot.
    pub(crate) fn call_timeout(&self) -> Duration {
        let settings = self.shared.settings.borrow();
        settings.slot_config.call_timeout_for(settings.ttl)
    }

    /// Returns how long a call may take once it has been sent.
    pub(super) fn timeout_of(&self, call: &Call) -> Duration {
        match call {
            Call::Slot(call) => call.timeout,
            Call::Query(_) => self.call_timeout(),
        }
    }

    /// Fails if a new request must be refused, so that old work is not lost (invariant: Bounded
    /// resources). A request that begins with a query is admitted by that query.
    pub(crate) fn admit(&self, now: Instant) -> Result<(), EngineError> {
        let cause = self.queues.borrow().overload(now, self.call_timeout());
        cause.map_or(Ok(()), |cause| Err(EngineError::overloaded(cause)))
    }

    /// Calls [`Backend::check`], with a timeout of at least `min_timeout`. Cancel safe.
    pub(crate) async fn check(
        &self,
        clock: &Clock,
        min_timeout: Duration,
    ) -> Result<Vec<Finding>, BackendError> {
        let started_at = clock.now();
        let result = tokio::select! {
            biased;
            result = self.backend.check() => result.map_err(&self.explain),
            () = clock.sleep(self.call_timeout().max(min_timeout)) => Err(self.timeout_error()),
        };

        let elapsed = clock.now().saturating_since(started_at);
        self.measure(
            BackendOperation::Check,
            None,
            elapsed,
            result.as_ref().map(|_| "ok"),
        );

        let findings = result.as_ref();
        let is_ready = findings.is_ok_and(|all| all.iter().all(|it| !it.is_fatal));
        if !self.was_ready.replace(is_ready) && is_ready {
            self.refused_acquire.take();
        }
        result
    }

    /// Explains the error of a call that has ended at `now`, frees its place, and records it.
    /// `is_immediate` says that its first poll has returned the response.
    pub(super) fn finish(
        &self,
        now: Instant,
        call: InFlightCall,
        response: &mut Response,
        is_immediate: bool,
    ) {
        if let Some(error) = response.error_mut() {
            *error = (self.explain)(error.clone());
        }

        let summary = response.summary();
        let end = if response.is_unsettled() {
            CallEnd::TimedOut
        } else {
            CallEnd::of(summary.err(), is_immediate)
        };
        let timeout = self.call_timeout();
        self.queues
            .borrow_mut()
            .finish(now, call.ticket, end, timeout);

        let elapsed = now.saturating_since(call.started_at);
        self.measure(call.operation, call.key.as_ref(), elapsed, summary);

        if response.is_about_its_input() {
            return;
        }
        if let Err(error) = summary {
            self.last_error.replace(Some((now, error.clone())));
        }

        if call.operation == BackendOperation::Acquire {
            let refusal = summary.err().filter(|error| is_lasting_refusal(error));
            self.refused_acquire
                .replace(refusal.map(|error| (now, error.clone())));
        }

        // Request a health check if the call has failed on a ready backend, or succeeded on an
        // unready one. The supervisor then logs the cause once, instead of every failed call. An
        // overloaded server also lets some calls succeed, so a slow one shows no recovery.
        let contradicts_health = if summary.is_err() || response.is_paused() {
            self.was_ready.get()
        } else {
            !self.was_ready.get() && elapsed <= timeout / SLOW_CALL_DIVISOR
        };
        if contradicts_health {
            self.check_requested.notify_one();
        }
    }

    /// Records a call in the metrics and the debug log.
    fn measure(
        &self,
        operation: BackendOperation,
        key: Option<&Key>,
        elapsed: Duration,
        summary: Result<&'static str, &BackendError>,
    ) {
        let metrics = &self.shared.metrics;
        metrics.record_backend_call(
            operation,
            elapsed,
            summary.err().map(BackendError::category),
        );
        if operation == BackendOperation::Renew {
            metrics.record_renewal(summary.unwrap_or("error"));
        }

        let (operation, key) = (operation.as_str(), key.map(Key::as_str));
        match summary {
            Ok(result) => tracing::debug!(
                policy = %self.shared.settings.borrow().name,
                key,
                operation,
                result,
                ?elapsed,
                "backend call finished"
            ),
            Err(error) => tracing::debug!(
                policy = %self.shared.settings.borrow().name,
                key,
                operation,
                result = error.category().as_str(),
                outcome = ?error.outcome(),
                %error,
                ?elapsed,
                "backend call failed"
            ),
        }
    }

    /// Returns when the last call other than a health check failed, and with which error.
    pub(crate) fn last_error(&self) -> Option<(Instant, BackendError)> {
        self.last_error.borrow().clone()
    }

    /// Returns the error of the last acquire, if that has ended after `instant` with an error that
    /// somebody has to fix.
    pub(crate) fn refused_acquire_since(&self, instant: Instant) -> Option<BackendError> {
        let refusal = self.refused_acquire.borrow().clone();
        refusal.and_then(|(at, error)| (at >= instant).then_some(error))
    }

    /// Returns whether a renewal has been sent, and has neither got its response nor timed out.
    pub(crate) fn has_renewal_in_flight(&self) -> bool {
        self.queues.borrow().has_renewal_in_flight()
    }

    /// Returns whether a call is in flight, and none has succeeded after `instant`.
    pub(crate) fn is_silent_since(&self, instant: Instant) -> bool {
        self.queues.borrow().is_silent_since(instant)
    }
}

/// The methods of [`Backend`] that wait for no response.
impl BackendClient {
    pub(crate) fn safety_class(&self) -> SafetyClass {
        self.backend.safety_class()
    }

    pub(crate) fn check_wall_clocks(&self) -> Result<(), BackendError> {
        self.backend.check_wall_clocks()
    }

    pub(crate) fn covered_ttl(&self) -> Option<Duration> {
        self.backend.covered_ttl()
    }

    pub(crate) fn set_ttls(&self, ttl: Ttl, max_ttl: Ttl) {
        self.backend.set_ttls(ttl, max_ttl);
    }

    pub(crate) fn disconnect(&self) -> bool {
        self.backend.disconnect()
    }

    pub(crate) async fn run(&self, events: Arc<dyn EventHandler>) {
        Arc::clone(&self.backend).run(events).await;
    }
}

/// Returns whether an error will also fail the acquires of other keys until somebody fixes it.
fn is_lasting_refusal(error: &BackendError) -> bool {
    let needs_fix =
        error.retry_advice() == RetryAdvice::Rarely || error.category() == ErrorCategory::Full;
    let may_concern_one_key = matches!(
        error.reason(),
        Some(status_reasons::VERSION_UNSUPPORTED | RECORD_FULL)
    );
    needs_fix && !may_concern_one_key
}

impl fmt::Debug for BackendClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BackendClient")
            .field(&self.profile.name)
            .finish()
    }
}
