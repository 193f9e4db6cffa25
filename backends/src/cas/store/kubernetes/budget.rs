//! Limits the load on the API server. Renewals and releases never wait here: their number follows from that of the attempts.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::{BackendError, Instant, backend::ErrorCategory};

/// The sustained pause between two attempts of a sidecar: 25 a second.
const PAUSE: Duration = Duration::from_millis(40);
/// The most attempts at once after an idle period.
const BURST: u32 = 100;
/// The longest time for which the server can delay renewals and releases.
pub(super) const URGENT_WAIT: Duration = Duration::from_secs(1);
/// The longest time for which the server can delay new attempts.
const LONGEST_WAIT: Duration = Duration::from_mins(1);

/// A rate limit that also respects the server's `Retry-After`. All backends of a process share it. Cheap to clone.
#[derive(Clone, Default)]
pub struct Budget(Arc<Allowance>);

#[derive(Default)]
struct Allowance {
    /// When the next attempt is due. Attempts wait for the mutex in the order of their arrival.
    due: tokio::sync::Mutex<Instant>,
    /// When the server last asked for a pause, and its length.
    pause: Mutex<(Instant, Duration)>,
}

impl Budget {
    /// Waits for the turn of an attempt, or of background work. Cancel safe.
    pub(super) async fn admit(&self, clock: &Clock) -> Result<(), BackendError> {
        self.may_send(clock.now(), LONGEST_WAIT)?;
        let mut due = self.0.due.lock().await;
        clock.sleep_until(due.saturating_sub(PAUSE * BURST)).await;
        *due = clock.now().max(*due).saturating_add(PAUSE);
        Ok(())
    }

    /// An error while the pause lasts that the server asked for, of which `longest` counts at most.
    pub(super) fn may_send(&self, now: Instant, longest: Duration) -> Result<(), BackendError> {
        let (since, pause) = *self.0.pause.lock();
        let left = since
            .saturating_add(pause.min(longest))
            .saturating_since(now);
        if left.is_zero() {
            return Ok(());
        }
        let message = format!(
            "the API server is overloaded and asked for a pause of {left:.1?} (Retry-After)"
        );
        Err(BackendError::not_applied(
            ErrorCategory::Unavailable,
            message,
        ))
    }

    /// Notes the server's `Retry-After`.
    pub(super) fn pause(&self, now: Instant, pause: Duration) {
        *self.0.pause.lock() = (now, pause);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_burst_is_followed_by_the_sustained_rate() {
        let (clock, hand) = Clock::manual();
        let budget = Budget::default();
        let admitted = || {
            std::iter::from_fn(|| budget.admit(&clock).now_or_never())
                .take(1_000)
                .count()
        };
        hand.advance(Duration::from_hours(1));
        assert_eq!(admitted(), 101);
        hand.advance(Duration::from_secs(1));
        assert_eq!(admitted(), 25);
    }
}
