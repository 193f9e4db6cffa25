//! Limits the load on the API server.
//!
//! Only acquire attempts and background work wait for the rate limit. Renewals and releases do not,
//! because the number of attempts already bounds their number.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::{BackendError, Instant, backend::ErrorCategory};

use super::errors::ApiOperation;

/// The sustained interval between two attempts of a sidecar, which allows 25 per second.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(40);
/// How many attempts may run ahead of the sustained rate after an idle period.
const MAX_BURST: u32 = 100;
/// How long an attempt may wait for its turn. This is less than the default timeout of a call, so
/// that the caller learns the true reason.
const MAX_WAIT: Duration = Duration::from_millis(1500);
/// The maximum time for which a `Retry-After` header blocks renewals and releases.
const MAX_RENEWAL_DELAY: Duration = Duration::from_secs(1);
/// The maximum time for which a `Retry-After` header blocks new attempts and lists.
const MAX_ATTEMPT_DELAY: Duration = Duration::from_mins(1);

/// A rate limit that also honors the server's `Retry-After` header.
///
/// All Kubernetes backends of a process share one budget. Cheap to clone.
#[derive(Clone, Default)]
pub struct RequestBudget(Arc<BudgetState>);

#[derive(Default)]
struct BudgetState {
    /// When the next attempt would be due at the sustained rate. The mutex is fair, so attempts are
    /// admitted in order of arrival.
    next_due: tokio::sync::Mutex<Instant>,
    /// The pause of all requests.
    retry_after: RetryAfter,
    /// The pause of lists, with which watches start too. A server whose watch cache is not ready
    /// throttles only those.
    list_retry_after: RetryAfter,
}

/// When the latest `Retry-After` header was received, and its value.
#[derive(Default)]
struct RetryAfter(Mutex<(Instant, Duration)>);

impl RequestBudget {
    /// Waits until the rate limit admits an attempt or a piece of background work. Fails while a
    /// `Retry-After` delay is in effect, and after [`MAX_WAIT`]. Cancel safe.
    pub(super) async fn admit(&self, clock: &Clock) -> Result<(), BackendError> {
        self.0.retry_after.check(clock.now(), MAX_ATTEMPT_DELAY)?;

        tokio::select! {
            biased;
            () = self.wait_for_turn(clock) => Ok(()),
            () = clock.sleep(MAX_WAIT) => {
                let message = "the request was not sent: this sidecar exceeded its client-side \
                               rate limit for the API server";
                let error = BackendError::not_applied(ErrorCategory::Unavailable, message);
                Err(error.with_reason(BackendError::QUEUE_TOO_LONG))
            }
        }
    }

    async fn wait_for_turn(&self, clock: &Clock) {
        let mut due = self.0.next_due.lock().await;
        clock
            .sleep_until(due.saturating_sub(ATTEMPT_INTERVAL * MAX_BURST))
            .await;
        *due = clock.now().max(*due).saturating_add(ATTEMPT_INTERVAL);
    }

    /// Fails while a `Retry-After` delay keeps a request from being sent. New attempts have also
    /// passed the longer delay in [`Self::admit`].
    pub(super) fn check_retry_after(
        &self,
        operation: ApiOperation,
        now: Instant,
    ) -> Result<(), BackendError> {
        if operation == ApiOperation::List {
            self.0.list_retry_after.check(now, MAX_ATTEMPT_DELAY)?;
        }
        self.0.retry_after.check(now, MAX_RENEWAL_DELAY)
    }

    /// Records a `Retry-After` header that was received at `now`.
    pub(super) fn record_retry_after(
        &self,
        operation: ApiOperation,
        now: Instant,
        delay: Duration,
    ) {
        let pause = match operation {
            ApiOperation::List | ApiOperation::Watch => &self.0.list_retry_after,
            _ => &self.0.retry_after,
        };
        *pause.0.lock() = (now, delay);
    }
}

impl RetryAfter {
    /// Fails while the delay, capped at `max_delay`, is in effect.
    fn check(&self, now: Instant, max_delay: Duration) -> Result<(), BackendError> {
        let (received_at, delay) = *self.0.lock();
        let remaining = received_at
            .saturating_add(delay.min(max_delay))
            .saturating_since(now);
        if remaining.is_zero() {
            return Ok(());
        }

        let message = format!(
            "the API server is overloaded and requested a pause of {remaining:.1?} (Retry-After)"
        );
        Err(BackendError::not_applied(
            ErrorCategory::Unavailable,
            message,
        ))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_burst_is_followed_by_the_sustained_rate() {
        let (clock, clock_handle) = Clock::manual();
        let budget = RequestBudget::default();
        let count_admitted = || {
            std::iter::from_fn(|| budget.admit(&clock).now_or_never())
                .take(1_000)
                .count()
        };

        clock_handle.advance(Duration::from_hours(1));
        assert_eq!(count_admitted(), MAX_BURST as usize + 1);

        clock_handle.advance(Duration::from_secs(1));
        assert_eq!(count_admitted(), 25);
    }

    #[test]
    fn an_attempt_whose_turn_does_not_come_is_refused_as_overload() {
        let (clock, clock_handle) = Clock::manual();
        let budget = RequestBudget::default();
        while budget.admit(&clock).now_or_never().is_some() {}

        let [mut first, mut second] = [(); 2].map(|()| Box::pin(budget.admit(&clock)));
        assert!((&mut first).now_or_never().is_none());
        assert!((&mut second).now_or_never().is_none());
        clock_handle.advance(MAX_WAIT);

        let error = second.now_or_never().unwrap().unwrap_err();
        assert_eq!(error.reason(), Some(BackendError::QUEUE_TOO_LONG));
    }
}
