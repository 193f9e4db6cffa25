//! The only module that reads clocks.
//!
//! Instants are on `CLOCK_BOOTTIME`, which never jumps and keeps counting while the machine is
//! suspended. All processes on a machine share this clock, so the race can compare instants from
//! different replicas. Wall-clock time is used only for display.

use std::ops::Add;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

#[cfg(target_os = "linux")]
const BOOT_CLOCK: ClockId = ClockId::Boottime;
/// On macOS, this clock counts while the machine sleeps.
#[cfg(not(target_os = "linux"))]
const BOOT_CLOCK: ClockId = ClockId::Monotonic;

/// An instant on `CLOCK_BOOTTIME`, in microseconds since boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BootInstant(u64);

impl BootInstant {
    /// Returns the time from `earlier` to `self`, or zero if `earlier` is the later of the two.
    pub fn duration_since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }

    /// Returns the time since this instant, or zero if it is in the future.
    pub fn elapsed(self) -> Duration {
        now().duration_since(self)
    }

    /// Returns the time until this instant, or zero if it has passed.
    pub fn remaining(self) -> Duration {
        self.duration_since(now())
    }
}

impl Add<Duration> for BootInstant {
    type Output = Self;

    fn add(self, rhs: Duration) -> Self {
        let micros = u64::try_from(rhs.as_micros()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(micros))
    }
}

/// Returns the current time on the boot clock.
pub fn now() -> BootInstant {
    BootInstant(read_micros(BOOT_CLOCK))
}

/// Returns the milliseconds since the Unix epoch. This clock can jump, so no decision about a lock
/// may depend on it.
pub fn wall_ms() -> i64 {
    i64::try_from(read_micros(ClockId::Realtime) / 1000).unwrap_or(i64::MAX)
}

fn read_micros(clock: ClockId) -> u64 {
    let time = clock_gettime(clock);
    let secs = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
    secs.saturating_mul(1_000_000).saturating_add(nanos / 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_never_decreases_and_differences_do_not_wrap() {
        let first = now();
        let second = now();

        assert!(second >= first);
        assert_eq!(
            first.duration_since(first + Duration::from_secs(1)),
            Duration::ZERO
        );
        assert_eq!(
            (first + Duration::from_secs(1)).duration_since(first),
            Duration::from_secs(1)
        );
        assert!((first + Duration::from_mins(1)).remaining() > Duration::from_secs(59));
    }
}
