//! Instants, ttls and deadlines.

use std::{fmt, time::Duration};

/// An instant on the machine's boot clock, in nanoseconds. That clock (`CLOCK_BOOTTIME`) keeps
/// running while the machine is suspended.
///
/// This crate never reads the clock itself. Instants come from `pawl_kit::clock` in the daemons,
/// and from a counter in tests. Instants from different machines must not be compared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Instant(u64);

impl Instant {
    /// Creates the instant that is `nanos` nanoseconds after boot.
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Returns the number of nanoseconds since boot.
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Adds a duration, saturating at the end of the range (584 years after boot).
    #[must_use]
    pub const fn saturating_add(self, by: Duration) -> Self {
        Self(self.0.saturating_add(nanos(by)))
    }

    /// Subtracts a duration, saturating at boot.
    #[must_use]
    pub const fn saturating_sub(self, by: Duration) -> Self {
        Self(self.0.saturating_sub(nanos(by)))
    }

    /// Rounds up to a multiple of `step`. A zero `step` leaves the instant unchanged.
    #[must_use]
    pub const fn round_up(self, grain: Duration) -> Self {
        match self.0.checked_next_multiple_of(nanos(grain)) {
            Some(nanos) => Self(nanos),
            None => self,
        }
    }

    /// Rounds down to `offset` plus a multiple of `step`. A zero `step` leaves the instant
    /// unchanged.
    #[must_use]
    pub const fn round_down(self, grain: Duration, phase: Duration) -> Self {
        let since = self.0.saturating_sub(nanos(phase));
        match since.checked_rem(nanos(grain)) {
            Some(rest) => Self(self.0 - rest),
            None => self,
        }
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than this instant.
    pub const fn saturating_since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

const fn nanos(by: Duration) -> u64 {
    let nanos = by.as_nanos();
    if nanos > u64::MAX as u128 {
        u64::MAX
    } else {
        #[expect(
            clippy::cast_possible_truncation,
            reason = "compared with u64::MAX above"
        )]
        let nanos = nanos as u64;
        nanos
    }
}

impl fmt::Debug for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "boot+{:?}", Duration::from_nanos(self.0))
    }
}

/// A time to live, from 100 ms to 1 h in whole milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Ttl(u32);

/// The error for a duration that is outside the range of a [`Ttl`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a ttl must be from 100ms to 1h, not {}ms", .0.as_millis())]
pub struct InvalidTtl(Duration);

impl Ttl {
    /// The shortest ttl. With less, the safety margin of [`Deadline`] would leave too little time
    /// for a round trip.
    pub const MIN: Self = Self(100);
    /// The longest ttl.
    pub const MAX: Self = Self(3_600_000);

    /// Creates a ttl, rounding down to whole milliseconds.
    ///
    /// # Errors
    /// Fails if `ttl` is not from [`Ttl::MIN`] to [`Ttl::MAX`].
    pub fn try_new(ttl: Duration) -> Result<Self, InvalidTtl> {
        match u32::try_from(ttl.as_millis()) {
            Ok(millis) if (Self::MIN.0..=Self::MAX.0).contains(&millis) => Ok(Self(millis)),
            _ => Err(InvalidTtl(ttl)),
        }
    }

    /// Creates a ttl, clamping `ttl` to the valid range.
    pub const fn nearest(ttl: Duration) -> Self {
        let millis = ttl.as_millis();
        if millis < Self::MIN.0 as u128 {
            return Self::MIN;
        }
        if millis > Self::MAX.0 as u128 {
            return Self::MAX;
        }

        #[expect(
            clippy::cast_possible_truncation,
            reason = "compared with the maximum above"
        )]
        let millis = millis as u32;
        Self(millis)
    }

    /// Returns the ttl in milliseconds, from 100 to 3,600,000.
    pub const fn as_millis(self) -> u32 {
        self.0
    }

    /// Returns the ttl as a [`Duration`].
    pub const fn as_duration(self) -> Duration {
        Duration::from_millis(self.0 as u64)
    }
}

/// The local instant at which a holder must stop relying on its lock.
///
/// A deadline is `start + ttl - ttl/100 - 2 ms`, where `start` is the instant *before* the request
/// was sent. The server starts counting the ttl later than that, so the holder stops before the
/// server grants the key to anyone else. The 1 % allows for clocks that run at different rates, and
/// the 2 ms for the granularity of the server's expiry. This is the drift allowance of
/// [Redlock](https://redis.io/docs/latest/develop/use/patterns/distributed-locks/).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Deadline(Instant);

impl Deadline {
    /// The allowance for the granularity of the server's expiry.
    pub const GRANULARITY: Duration = Duration::from_millis(2);

    /// Returns the deadline for a `ttl` that was requested at `start`.
    pub fn after(start: Instant, ttl: Ttl) -> Self {
        Self(start.saturating_add(Self::validity(ttl)))
    }

    /// Like [`Deadline::after`], but for a hold that the server may keep for less than the
    /// requested `ttl`. If `valid_for` is shorter than `ttl`, it is used instead.
    pub fn within(start: Instant, ttl: Ttl, kept: Option<Duration>) -> Self {
        let lifetime = kept.map_or(ttl.as_duration(), |kept| kept.min(ttl.as_duration()));
        Self(start.saturating_add(Self::less_margin(lifetime)))
    }

    /// Returns how long a holder may rely on a `ttl`, which is the ttl minus the safety margin.
    pub fn validity(ttl: Ttl) -> Duration {
        Self::less_margin(ttl.as_duration())
    }

    fn less_margin(kept: Duration) -> Duration {
        kept.saturating_sub(kept / 100)
            .saturating_sub(Self::GRANULARITY)
    }

    /// Creates a deadline at exactly `instant`, without a safety margin. This is for limits such as
    /// the end of `maxHold`.
    pub const fn at(instant: Instant) -> Self {
        Self(instant)
    }

    /// Returns the instant of the deadline.
    pub const fn instant(self) -> Instant {
        self.0
    }

    /// Returns whether `now` is at or after the deadline.
    pub fn has_passed(self, now: Instant) -> bool {
        now >= self.0
    }

    /// Returns the time from `now` until the deadline, or zero if it has passed.
    pub fn remaining(self, now: Instant) -> Duration {
        self.0.saturating_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_deadline_is_a_hundredth_and_two_milliseconds_before_the_end_of_the_ttl() {
        let ttl = Ttl::try_new(Duration::from_secs(10)).unwrap();
        let start = Instant::from_nanos(5_000_000_000);
        let deadline = Deadline::after(start, ttl);

        assert_eq!(
            deadline.remaining(start),
            Duration::from_millis(10_000 - 100 - 2)
        );

        let last = deadline.instant().saturating_sub(Duration::from_nanos(1));
        assert!(!deadline.has_passed(last));
        assert!(
            deadline.has_passed(deadline.instant()),
            "a deadline has passed as soon as it is reached"
        );
    }

    #[test]
    fn every_ttl_leaves_time_and_ends_before_the_server_does() {
        for millis in (Ttl::MIN.as_millis()..=Ttl::MAX.as_millis()).step_by(997) {
            let ttl = Ttl::try_new(Duration::from_millis(millis.into())).unwrap();
            let validity = Deadline::validity(ttl);
            assert!(validity > Duration::ZERO);
            assert!(validity <= ttl.as_duration().mul_f64(0.991));
        }
    }

    #[test]
    fn a_ttl_out_of_range_is_refused_with_the_range() {
        for wrong in [
            Duration::ZERO,
            Duration::from_millis(99),
            Duration::from_secs(3_601),
        ] {
            let error = Ttl::try_new(wrong).unwrap_err().to_string();
            assert!(error.contains("100ms") && error.contains("1h"), "{error}");
        }
    }

    #[test]
    fn time_stops_at_the_ends_of_its_range_instead_of_wrapping() {
        let late = Instant::from_nanos(u64::MAX - 1);
        assert_eq!(
            late.saturating_add(Duration::MAX),
            Instant::from_nanos(u64::MAX)
        );
        assert_eq!(
            Instant::default().saturating_sub(Duration::MAX),
            Instant::default()
        );
        assert_eq!(Instant::default().saturating_since(late), Duration::ZERO);
    }
}
