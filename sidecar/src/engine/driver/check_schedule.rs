//! Decides when the health of a connected backend is checked.
//!
//! A check is *due* at a fixed interval, or after a backoff if the last one has failed. A call that
//! contradicts the known health *requests* an earlier one. On an overloaded server some calls fail
//! and others succeed, so requests never stop, and need a backoff of their own.

use std::time::Duration;

use pawl_lock::Instant;
use rand::RngExt;

use crate::engine::checks::MIN_CHECK_TIMEOUT;

/// The interval between health checks of a healthy backend.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The minimum time between two health checks, which is also the lower bound of both backoffs.
pub(super) const MIN_BACKOFF: Duration = Duration::from_secs(1);

/// The upper bound of both backoffs.
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// A check that takes longer than this may have coincided with those of other sidecars.
const SLOW_CHECK: Duration = Duration::from_millis(500);

/// If a check takes longer than the fastest one, requests wait for this many times the difference.
/// A distant server is always slow, so the duration alone would not show an overload.
const BACKOFF_PER_SLOWDOWN: u32 = 30;

/// A health check that has ended.
#[derive(Clone, Copy)]
pub(super) struct FinishedCheck {
    pub(super) was_requested: bool,
    pub(super) is_healthy: bool,
    pub(super) duration: Duration,
    /// Whether a call has failed during the check.
    pub(super) had_failed_call: bool,
}

/// When the next health check is due, and from when it can be requested.
#[derive(Default)]
pub(super) struct CheckSchedule {
    pub(super) due_at: Instant,
    pub(super) requests_allowed_at: Instant,
    /// Until when the server may be overloaded, so that only a broken connection requests a check.
    pub(super) slow_until: Instant,
    /// The number of consecutive failed checks.
    failures: u32,
    /// The number of consecutive requested checks that have only confirmed the known health.
    needless_checks: u32,
    /// The duration of the fastest successful check.
    fastest: Option<Duration>,
}

impl CheckSchedule {
    /// Updates the schedule after a check that has ended at `now`.
    pub(super) fn record(&mut self, now: Instant, check: FinishedCheck) {
        let has_changed = check.is_healthy != (self.failures == 0);
        if check.is_healthy {
            self.failures = 0;
            self.fastest = Some(check.duration.min(self.fastest.unwrap_or(Duration::MAX)));
        } else {
            self.failures = self.failures.saturating_add(1);
        }

        self.due_at = now.saturating_add(self.next_delay(check, has_changed));
        self.delay_requests(now, check, has_changed);
    }

    /// Returns the time until the next check is due.
    fn next_delay(&self, check: FinishedCheck, has_changed: bool) -> Duration {
        // The cause of an early check, such as a restart, has usually reached all sidecars at once.
        let may_be_in_step = check.was_requested || has_changed || check.duration > SLOW_CHECK;
        let has_timed_out = check.duration >= MIN_CHECK_TIMEOUT;

        match self.failures {
            0 if may_be_in_step => with_jitter(CHECK_INTERVAL),
            0 => CHECK_INTERVAL,
            // The server may be overloaded, and the calls will notice when it recovers. The first
            // failure is always retried promptly, because the recovery pause on Postgres relies on
            // that (see the SQL function `lost_until`).
            2.. if has_timed_out && check.had_failed_call => with_jitter(MAX_BACKOFF),
            failures => rand::rng().random_range(MIN_BACKOFF..=backoff(failures)),
        }
    }

    /// Updates the backoff of the requests.
    fn delay_requests(&mut self, now: Instant, check: FinishedCheck, has_changed: bool) {
        let is_needless = check.was_requested && !has_changed;
        // A request that is allowed only just before a due check has had no chance.
        let started_at = now.saturating_sub(check.duration);
        let unrequested_for = started_at.saturating_since(self.requests_allowed_at);
        let has_gone_quiet = !check.was_requested && unrequested_for >= MIN_BACKOFF;
        if has_changed || has_gone_quiet {
            self.needless_checks = 0;
            self.requests_allowed_at = now;
        }

        let slowdown = check
            .duration
            .saturating_sub(self.fastest.unwrap_or_default());
        let slow_period = slowdown
            .saturating_mul(BACKOFF_PER_SLOWDOWN)
            .min(MAX_BACKOFF);
        if is_needless {
            self.needless_checks = self.needless_checks.saturating_add(1);
            let delay = backoff(self.needless_checks).max(slow_period);
            self.requests_allowed_at = now.saturating_add(with_jitter(delay));
        }

        // A failed check may just have timed out in an outage, whose end must be noticed promptly.
        self.slow_until = if check.is_healthy {
            now.saturating_add(with_jitter(slow_period))
        } else {
            now
        };
    }
}

/// Returns the upper bound of a delay that has doubled `count` times.
fn backoff(count: u32) -> Duration {
    let delay = MIN_BACKOFF.saturating_mul(2_u32.saturating_pow(count));
    delay.min(MAX_BACKOFF)
}

/// Returns a random delay between half of `delay` and all of it.
fn with_jitter(delay: Duration) -> Duration {
    rand::rng().random_range(delay / 2..=delay)
}
