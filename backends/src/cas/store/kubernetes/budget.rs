//! Limits the load on the API server.
//!
//! Only acquire attempts and background work wait for the rate limit. Renewals and releases do not,
//! because the number of attempts already bounds their number.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::{BackendError, Instant, backend::ErrorCategory};

/// The sustained interval between two attempts of a sidecar, which allows 25 per second.
const PAUSE: Duration = Duration::from_millis(40);
/// The maximum number of attempts in a burst after an idle period.
const BURST: u32 = 100;
/// The maximum time for which a `Retry-After` header blocks renewals and releases.
pub(super) const URGENT_WAIT: Duration = Duration::from_secs(1);
/// The maximum time for which a `Retry-After` header blocks new attempts.
const LONGEST_WAIT: Duration = Duration::from_mins(1);

/// A rate limit that also honors the server's `Retry-After` header.
///
/// All Kubernetes backends of a process share one budget. Cheap to clone.
#[derive(Clone, Default)]
pub struct Budget(Arc<Allowance>);

#[derive(Default)]
struct Allowance {
    /// When the next attempt would be due at the sustained rate. The mutex is fair, so attempts are
    /// admitted in order of arrival.
    due: tokio::sync::Mutex<Instant>,
    /// When the latest `Retry-After` header was received, and its value.
    pause: Mutex<(Instant, Duration)>,
}

impl Budget {
    /// Waits until the rate limit admits an attempt or a piece of background work. Fails while a
    /// `Retry-After` delay is in effect. Cancel safe.
    pub(super) async fn admit(&self, clock: &Clock) -> Result<(), BackendError> {
        self.may_send(clock.now(), LONGEST_WAIT)?;

        let mut due = self.0.due.lock().await;
        clock.sleep_until(due.saturating_sub(PAUSE * BURST)).await;
        *due = clock.now().max(*due).saturating_add(PAUSE);
        Ok(())
    }

    /// Fails while the server's `Retry-After` delay, capped at `max_delay`, is in effect.
    pub(super) fn may_send(&self, now: Instant, max_delay: Duration) -> Result<(), BackendError> {
        let (received_at, delay) = *self.0.pause.lock();
        let remaining = received_at
            .saturating_add(delay.min(max_delay))
            .saturating_since(now);
        if remaining.is_zero() {
            return Ok(());
        }

        let message = format!(
            "the API server is overloaded and asked for a pause of {remaining:.1?} (Retry-After)"
        );
        Err(BackendError::not_applied(
            ErrorCategory::Unavailable,
            message,
        ))
    }

    /// Records a `Retry-After` header that was received at `now`.
    pub(super) fn pause(&self, now: Instant, delay: Duration) {
        *self.0.pause.lock() = (now, delay);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_burst_is_followed_by_the_sustained_rate() {
        let (clock, clock_handle) = Clock::manual();
        let budget = Budget::default();
        let count_admitted = || {
            std::iter::from_fn(|| budget.admit(&clock).now_or_never())
                .take(1_000)
                .count()
        };

        clock_handle.advance(Duration::from_hours(1));
        assert_eq!(count_admitted(), 101);

        clock_handle.advance(Duration::from_secs(1));
        assert_eq!(count_admitted(), 25);
    }
}
