//! The boot clock, which counts the time in which the machine is suspended, and the wall clock.

use std::time::Duration;

use pawl_lock::Instant;
use rustix::time::{ClockId, clock_gettime};

#[cfg(target_os = "linux")]
const BOOT: ClockId = ClockId::Boottime;
/// This clock counts suspended time on macOS.
#[cfg(not(target_os = "linux"))]
const BOOT: ClockId = ClockId::Monotonic;

/// The longest sleep while a command runs. Timeouts of the system stop during suspension, so this is how long a command
/// may outlive its deadline when the machine resumes.
pub(crate) const NAP: Duration = Duration::from_millis(50);

pub(crate) fn now() -> Instant {
    let since_boot = Duration::try_from(clock_gettime(BOOT)).expect("the boot is in the past");
    Instant::default().saturating_add(since_boot)
}

/// The wall clock. It only names occurrences, because it may jump.
pub(crate) fn wall() -> jiff::Timestamp {
    jiff::Timestamp::now()
}

/// The time until `instant`; zero if it has passed.
pub(crate) fn until(instant: Instant) -> Duration {
    instant.saturating_since(now())
}
