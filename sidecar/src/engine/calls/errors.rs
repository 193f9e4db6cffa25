//! Words the errors of calls that get no response, and tells callers when to retry.

use std::{sync::Arc, time::Duration};

use pawl_backends::redis::{RECOVERY_PAUSE_NOTE, RECOVERY_PAUSE_TEST_ADVICE};
use pawl_lock::{
    BackendError, Instant,
    backend::{BackendProfile, CallOutcome, ErrorCategory, RetryAdvice},
};

use super::{client::BackendClient, queues::Lane, window::CallClass};
use crate::engine::{EngineError, LimitKind};

/// The retry delay suggested to callers when a quick retry cannot succeed.
const LONG_RETRY_AFTER: Duration = Duration::from_secs(30);

/// The lower bound of a retry delay that is derived from the policy's backoff.
const MIN_RETRY_AFTER: Duration = Duration::from_millis(100);

/// The upper bound of a retry delay that is derived from the policy's backoff.
const MAX_RETRY_AFTER: Duration = Duration::from_mins(1);

impl BackendClient {
    /// Returns the error for a call that has timed out. It names the backend's address.
    pub(crate) fn timeout_error(&self) -> BackendError {
        let message = self.describe_silence();
        BackendError::new(ErrorCategory::Timeout, CallOutcome::Unknown, message)
    }

    /// Returns the error for a call that has expired in its queue. If other calls have succeeded
    /// since `queued_at`, the cause is the load, and the callers of new work must send less.
    pub(super) fn queue_timeout_error(&self, lane: Lane, queued_at: Instant) -> BackendError {
        let not_sent = |cause: &str| {
            let message = format!("the request was not sent, because {cause}");
            BackendError::not_applied(ErrorCategory::Unavailable, message)
        };
        if !self.queues.borrow().has_progress_since(lane, queued_at) {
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
        format!("{} did not respond in time", self.server)
    }

    /// Wraps the error of a backend call, adding a retry delay for the caller. A call that only the
    /// load has kept from being sent has reached a limit instead.
    pub(crate) fn wrap_error(&self, now: Instant, mut error: Arc<BackendError>) -> EngineError {
        if error.reason() == Some(BackendError::QUEUE_TOO_LONG)
            && error.outcome() == CallOutcome::NotApplied
        {
            let window_size = self.queues.borrow().window_size();
            return EngineError::limit_reached(LimitKind::Calls, window_size);
        }

        // A slot words the refusal of a pause without knowing its backend.
        if error.recovers_at().is_some() && self.profile.name == BackendProfile::REDIS.name {
            let mut noted = Arc::unwrap_or_clone(error).with_note(RECOVERY_PAUSE_NOTE);
            if !self.shared.settings.borrow().is_from_operator {
                noted = noted.with_note(RECOVERY_PAUSE_TEST_ADVICE);
            }
            error = Arc::new(noted);
        }

        let retry_after = self.retry_after(now, &error);
        EngineError::Backend { error, retry_after }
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
