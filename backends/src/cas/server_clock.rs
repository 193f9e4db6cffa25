//! The server's wall clock, which all sidecars of a scope share.
//!
//! No lease depends on wall time. But marks and `minHold` outlive the processes that could
//! observe their age, so they are stamped with a time, and another machine compares it later. Each
//! side has two clocks for that, its own and the server's, and trusts neither alone (see
//! [`WallClockBounds`]).
//!
//! The estimate follows Cristian's algorithm ("Probabilistic clock synchronization", 1989): the
//! server read its clock at some instant between the request and the response.

use std::time::Duration;

use k8s_openapi::jiff::fmt::rfc2822;
use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::{
    BackendError, Instant,
    backend::{ErrorCategory, Finding, status_reasons},
    record::{MAX_CLOCK_DIFFERENCE, WallClockBounds},
};

/// How far outside the measured bounds the local clock may be, in milliseconds. A synchronized
/// clock is more precise than a `Date` header, which web servers cache for up to a second, and the
/// order of waiters needs that precision.
const TOLERANCE_MS: i64 = 1_000;
/// Describes clocks that differ by more than [`MAX_CLOCK_DIFFERENCE`].
const CLOCKS_DIFFER: &str = "once and minHold are unavailable, because the sidecar's clock and \
                             the server's differ by more than a minute: synchronize the clocks";

/// An estimate of the server's wall clock.
pub struct ServerClock {
    clock: Clock,
    /// `None` until a response has included the server's time.
    offset: Mutex<Option<OffsetBounds>>,
    /// The later of the two clocks minus the boot clock, when they last agreed.
    agreed_offset_ms: Mutex<Option<i64>>,
}

/// One reading of the server's wall clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ServerTime {
    /// Milliseconds since 1970, rounded down to the resolution.
    unix_ms: i64,
    resolution_ms: i64,
}

/// The bounds of the server's wall clock minus the local boot clock, in milliseconds.
#[derive(Clone, Copy)]
struct OffsetBounds {
    min: i64,
    max: i64,
}

impl ServerTime {
    /// Creates a reading from milliseconds since 1970.
    pub(crate) const fn from_unix_millis(unix_ms: i64) -> Self {
        Self {
            unix_ms,
            resolution_ms: 1,
        }
    }

    /// Parses the value of a `Date` header (RFC 9110, section 6.6.1).
    pub(crate) fn from_http_date(value: &[u8]) -> Option<Self> {
        let date = rfc2822::DateTimeParser::new().parse_timestamp(value).ok()?;
        Some(Self {
            unix_ms: date.as_millisecond(),
            resolution_ms: 1_000,
        })
    }
}

impl ServerClock {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            clock,
            offset: Mutex::default(),
            agreed_offset_ms: Mutex::default(),
        }
    }

    /// Returns the instant to pass to [`Self::observe`] for a request that is about to be sent.
    pub(crate) fn start_request(&self) -> Instant {
        self.clock.now()
    }

    /// Records the server's time from a response that has just arrived. `sent_at` is when its
    /// request was sent.
    pub(crate) fn observe(&self, sent_at: Instant, time: ServerTime) {
        let measured = OffsetBounds {
            min: time.unix_ms.saturating_sub(millis(self.clock.now())),
            max: time
                .unix_ms
                .saturating_sub(millis(sent_at) - time.resolution_ms),
        };

        // A reading that agrees with the bounds narrows them, so one slow response costs no
        // precision. A reading that contradicts them means that a clock has jumped or drifted, and
        // replaces them.
        let mut offset = self.offset.lock();
        let narrowed = offset.and_then(|known| known.intersection(measured));
        *offset = Some(narrowed.unwrap_or(measured));
    }

    /// Like [`Self::observe`], for the `Date` header of a response if it has one.
    pub(crate) fn observe_date(&self, sent_at: Instant, headers: &http::HeaderMap) {
        let date = headers.get(http::header::DATE);
        if let Some(time) = date.and_then(|date| ServerTime::from_http_date(date.as_bytes())) {
            self.observe(sent_at, time);
        }
    }

    /// Returns the server's time in milliseconds since 1970, accurate to two seconds plus a round
    /// trip.
    ///
    /// This is the local wall clock if it agrees with the server's, or if the server's time has not
    /// been observed yet.
    pub(crate) fn unix_millis(&self) -> i64 {
        self.correct(self.clock.wall().unix_millis())
    }

    /// Returns whether the local wall clock disagrees with the server's. In that case a store whose
    /// responses carry no time measures the server's clock again, because the estimate may have
    /// drifted.
    pub(crate) fn is_correcting(&self) -> bool {
        !self.correction().is_zero()
    }

    /// Returns the bounds of the true time, assuming that at most one of the two clocks is wrong. A
    /// local clock that agrees with the server's within the precision of the estimate is trusted.
    pub(crate) fn bounds(&self) -> WallClockBounds {
        let local_ms = self.clock.wall().unix_millis();
        let boot_ms = millis(self.clock.now());
        let Some(offset) = *self.offset.lock() else {
            return WallClockBounds::exact(local_ms);
        };

        let difference = Duration::from_millis(self.correct(local_ms).abs_diff(local_ms));
        let mut bounds = WallClockBounds::exact(local_ms);
        if !difference.is_zero() {
            bounds.earliest_ms = local_ms.min(offset.min.saturating_add(boot_ms));
            bounds.latest_ms = local_ms.max(offset.max.saturating_add(boot_ms));
        }

        // A clock may jump during a run, whose mark must still be written. The boot clock then
        // carries the time forward from before the jump.
        let mut agreed_offset_ms = self.agreed_offset_ms.lock();
        if difference <= MAX_CLOCK_DIFFERENCE {
            *agreed_offset_ms = Some(bounds.latest_ms.saturating_sub(boot_ms));
        } else if let Some(offset_ms) = *agreed_offset_ms {
            let carried_ms = offset_ms.saturating_add(boot_ms);
            bounds.latest_ms = carried_ms.clamp(bounds.earliest_ms, bounds.latest_ms);
        }
        bounds
    }

    /// Fails if the clocks differ by more than [`MAX_CLOCK_DIFFERENCE`]. One of them is wrong, and
    /// it may be the server's.
    pub(crate) fn check_agreement(&self) -> Result<(), BackendError> {
        if self.correction() <= MAX_CLOCK_DIFFERENCE {
            return Ok(());
        }

        let error = BackendError::not_applied(ErrorCategory::Unsafe, CLOCKS_DIFFER);
        Err(error.with_reason(status_reasons::CLOCK_IMPLAUSIBLE))
    }

    /// Returns the error of [`Self::check_agreement`] as a warning, since plain locks go on.
    pub(crate) fn finding(&self) -> Option<Finding> {
        let warning = |_| Finding::warning(status_reasons::CLOCK_IMPLAUSIBLE, CLOCKS_DIFFER);
        self.check_agreement().err().map(warning)
    }

    fn correction(&self) -> Duration {
        let local = self.clock.wall().unix_millis();
        Duration::from_millis(self.correct(local).abs_diff(local))
    }

    /// Clamps a local wall time to the range that the server's clock can be in.
    fn correct(&self, local_ms: i64) -> i64 {
        let Some(offset) = *self.offset.lock() else {
            return local_ms;
        };

        let boot_ms = millis(self.clock.now());
        let earliest = offset.min.saturating_add(boot_ms - TOLERANCE_MS);
        let latest = offset.max.saturating_add(boot_ms + TOLERANCE_MS);
        local_ms.clamp(earliest, latest)
    }
}

impl OffsetBounds {
    fn intersection(self, other: Self) -> Option<Self> {
        let min = self.min.max(other.min);
        let max = self.max.min(other.max);
        (min <= max).then_some(Self { min, max })
    }
}

fn millis(instant: Instant) -> i64 {
    (instant.as_nanos() / 1_000_000).cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: i64 = 3_600_000;

    /// Returns a reading of a server whose clock is `ahead_ms` ahead of `clock`.
    fn reading(clock: &Clock, ahead_ms: i64) -> ServerTime {
        ServerTime::from_unix_millis(clock.wall().unix_millis() + ahead_ms)
    }

    /// Returns how far the estimate is from that server's clock.
    fn error_ms(estimate: &ServerClock, ahead_ms: i64) -> i64 {
        (estimate.unix_millis() - reading(&estimate.clock, ahead_ms).unix_ms).abs()
    }

    #[test]
    fn a_date_header_is_exact_to_the_second() {
        let time = ServerTime::from_http_date(b"Fri, 18 Dec 2026 12:00:01 GMT").unwrap();
        assert_eq!(time.unix_ms, 1_797_595_201_000);
        assert_eq!(time.resolution_ms, 1_000);
    }

    #[test]
    fn a_local_clock_that_agrees_keeps_its_precision() {
        let (clock, clock_handle) = Clock::manual();
        let estimate = ServerClock::new(clock.clone());
        clock_handle.advance(Duration::from_millis(1_900));
        assert_eq!(error_ms(&estimate, 0), 0);

        let cached = ServerTime::from_http_date(b"Thu, 01 Jan 2026 00:00:00 GMT").unwrap();
        estimate.observe(clock.now(), cached);

        assert_eq!(error_ms(&estimate, 0), 0);
        assert!(!estimate.is_correcting());
    }

    #[test]
    fn the_estimate_follows_a_server_whose_clock_jumps() {
        let (clock, clock_handle) = Clock::manual();
        let estimate = ServerClock::new(clock.clone());
        for ahead_ms in [4 * HOUR_MS, -4 * HOUR_MS, 0] {
            estimate.observe(clock.now(), reading(&clock, ahead_ms));
            clock_handle.advance(Duration::from_hours(1));
            assert!(error_ms(&estimate, ahead_ms) <= TOLERANCE_MS + 1);
        }
    }

    #[test]
    fn the_bounds_contain_both_clocks_and_a_jump_does_not_move_the_stamps() {
        let (clock, clock_handle) = Clock::manual();
        let estimate = ServerClock::new(clock.clone());

        for (ahead_ms, bounds_ms, is_refused) in [
            (-50_000, (-50_000, 0), false),
            (50_000, (0, 50_001), false),
            (0, (0, 0), false),
            (960 * HOUR_MS, (0, 0), true),
            (-960 * HOUR_MS, (-960 * HOUR_MS, 0), true),
        ] {
            clock_handle.advance(Duration::from_hours(1));
            estimate.observe(clock.now(), reading(&clock, ahead_ms));

            let (bounds, now_ms) = (estimate.bounds(), clock.wall().unix_millis());
            let actual = (bounds.earliest_ms - now_ms, bounds.latest_ms - now_ms);
            assert_eq!(actual, bounds_ms, "{ahead_ms}");
            assert_eq!(estimate.check_agreement().is_err(), is_refused);
        }
    }

    #[test]
    fn a_response_that_is_read_after_a_pause_costs_no_precision() {
        let (clock, clock_handle) = Clock::manual();
        let estimate = ServerClock::new(clock.clone());
        estimate.observe(clock.now(), reading(&clock, HOUR_MS));

        let sent_at = clock.now();
        let time = reading(&clock, HOUR_MS);
        clock_handle.advance(Duration::from_mins(10));
        estimate.observe(sent_at, time);

        assert!(error_ms(&estimate, HOUR_MS) <= TOLERANCE_MS);
    }
}
