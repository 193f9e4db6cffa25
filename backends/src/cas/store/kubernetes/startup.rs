//! Tells an API server that is starting from a missing permission.
//!
//! An API server responds with 403 until it has loaded its roles, and the response does not say so
//! (<https://github.com/kubernetes/kubernetes/issues/121635>).

use std::time::Duration;

use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::{BackendError, Instant, backend::ErrorCategory};

/// How long after an outage the API server may still be starting. A successful request does not end
/// this time, because it may have reached another server.
const MAX_STARTUP_TIME: Duration = Duration::from_mins(1);

/// When a connection last failed, or a request got a server error.
pub(super) struct LastOutage {
    clock: Clock,
    at: Mutex<Option<Instant>>,
}

impl LastOutage {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            at: Mutex::new(None),
        }
    }

    pub(super) fn record(&self) {
        *self.at.lock() = Some(self.clock.now());
    }

    /// Turns the error for a missing permission into an outage, if the server may be starting.
    pub(super) fn explain_denial(&self, denial: BackendError) -> BackendError {
        let is_recent = |at| self.clock.now().saturating_since(at) < MAX_STARTUP_TIME;
        if !self.at.lock().is_some_and(is_recent) {
            return denial;
        }

        let message = format!(
            "the API server denied access soon after an outage, so it may be starting; if this \
             persists, {denial}"
        );
        BackendError::not_applied(ErrorCategory::Unavailable, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_that_outlasts_a_startup_is_a_configuration_error() {
        let (clock, clock_handle) = Clock::manual();
        let outage = LastOutage::new(clock);
        let denial = BackendError::not_applied(ErrorCategory::Config, "denied");
        let category = || outage.explain_denial(denial.clone()).category();

        outage.record();
        assert_eq!(category(), ErrorCategory::Unavailable);

        clock_handle.advance(MAX_STARTUP_TIME);
        assert_eq!(category(), ErrorCategory::Config);
    }
}
