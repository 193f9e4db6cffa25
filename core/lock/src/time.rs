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
    pub const fn saturating_add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(saturating_nanos(duration)))
    }

    /// Subtracts a duration, saturating at boot.
    #[must_use]
    pub const fn saturating_sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(saturating_nanos(duration)))
    }

    /// Rounds up to a multiple of `step`. A zero `step` leaves the instant unchanged.
    #[must_use]
    pub const fn round_up(self, step: Duration) -> Self {
        match self.0.checked_next_multiple_of(saturating_nanos(step)) {
            Some(nanos) => Self(nanos),
            None => self,
        }
    }

    /// Rounds down to `offset` plus a multiple of `step`. A zero `step` leaves the instant
    /// unchanged.
    #[must_use]
    pub const fn round_down(self, step: Duration, offset: Duration) -> Self {
        let since = self.0.saturating_sub(saturating_nanos(offset));
        match since.checked_rem(saturating_nanos(step)) {
            Some(remainder) => Self(self.0 - remainder),
            None => self,
        }
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than this instant.
    pub const fn saturating_since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

const fn saturating_nanos(duration: Duration) -> u64 {
    let nanos = duration.as_nanos();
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
#[error("a ttl must be from 100ms to 1h, not {}", crate::duration::display(*.0))]
pub struct InvalidTtlError(Duration);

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
    pub fn try_new(ttl: Duration) -> Result<Self, InvalidTtlError> {
        match u32::try_from(ttl.as_millis()) {
            Ok(millis) if (Self::MIN.0..=Self::MAX.0).contains(&millis) => Ok(Self(millis)),
            _ => Err(InvalidTtlError(ttl)),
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
    pub fn for_hold(start: Instant, ttl: Ttl, valid_for: Option<Duration>) -> Self {
        let lifetime = valid_for.map_or(ttl.as_duration(), |valid_for| {
            valid_for.min(ttl.as_duration())
        });
        Self(start.saturating_add(Self::subtract_margin(lifetime)))
    }

    /// Returns how long a holder may rely on a `ttl`, which is the ttl minus the safety margin.
    pub fn validity(ttl: Ttl) -> Duration {
        Self::subtract_margin(ttl.as_duration())
    }

    fn subtract_margin(lifetime: Duration) -> Duration {
        lifetime
            .saturating_sub(lifetime / 100)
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
    fn deadline_is_the_ttl_minus_one_percent_and_two_milliseconds() {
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
    fn validity_is_positive_and_shorter_than_the_ttl() {
        for millis in (Ttl::MIN.as_millis()..=Ttl::MAX.as_millis()).step_by(997) {
            let ttl = Ttl::try_new(Duration::from_millis(millis.into())).unwrap();
            let validity = Deadline::validity(ttl);
            assert!(validity > Duration::ZERO);
            assert!(validity <= ttl.as_duration().mul_f64(0.991));
        }
    }

    #[test]
    fn ttl_error_states_the_valid_range() {
        for invalid in [
            Duration::ZERO,
            Duration::from_millis(99),
            Duration::from_secs(3_601),
        ] {
            let error = Ttl::try_new(invalid).unwrap_err().to_string();
            assert!(error.contains("100ms") && error.contains("1h"), "{error}");
        }
    }

    #[test]
    fn instant_arithmetic_saturates_instead_of_wrapping() {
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
