//! The boot clock, which keeps counting while the machine is suspended, and the wall clock.

use std::time::Duration;

#[cfg(target_os = "macos")]
use pawl_darwin::time_since_boot;
use pawl_lock::Instant;

/// The maximum time to sleep while a command is running. System timeouts do not advance while the
/// machine is suspended, so this bounds how long a command can outlive its deadline after the
/// machine resumes.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) fn now() -> Instant {
    Instant::default().saturating_add(time_since_boot())
}

#[cfg(target_os = "linux")]
fn time_since_boot() -> Duration {
    use rustix::time::{ClockId, clock_gettime};

    Duration::try_from(clock_gettime(ClockId::Boottime))
        .expect("the time since boot is not negative")
}

/// Reads the wall clock. It may jump, so it is only used to name the period of `--once-per`.
pub(crate) fn wall_time() -> jiff::Timestamp {
    jiff::Timestamp::now()
}

/// Returns the time until `instant`, or zero if it has passed.
pub(crate) fn time_until(instant: Instant) -> Duration {
    instant.saturating_since(now())
}

/// Serializes an instant for another process on this machine, with `#[serde(with = …)]`.
pub(crate) mod as_nanos {
    use pawl_lock::Instant;
    use serde::{Deserialize, Deserializer, Serializer};

    #[expect(
        clippy::trivially_copy_pass_by_ref,
        reason = "serde passes a reference"
    )]
    pub(crate) fn serialize<S: Serializer>(instant: &Instant, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u64(instant.as_nanos())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Instant, D::Error> {
        u64::deserialize(from).map(Instant::from_nanos)
    }
}
