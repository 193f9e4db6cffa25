//! The options that control how the engine shuts down.

use std::time::Duration;

/// How long the shutdown waits at most for the `notice` of a stream. If an owner with a longer one
/// has not released its lease by then, its key is left to expire at the backend.
pub(super) const MAX_NOTICE_WAIT: Duration = Duration::from_secs(30);

/// How long the shutdown waits for the backends to confirm releases.
pub(super) const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Controls how the engine shuts down. The default has no grace period.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShutdownOptions {
    /// How long leases stay active after the drain begins.
    pub(super) grace: Duration,
}

impl ShutdownOptions {
    /// Creates the options for a drain in which leases stay active for `grace`.
    pub const fn new(grace: Duration) -> Self {
        Self { grace }
    }

    /// Returns the longest time from the start of the drain until the engine has stopped.
    pub fn max_duration(&self) -> Duration {
        self.grace + MAX_NOTICE_WAIT + RELEASE_TIMEOUT
    }
}
