//! The options that control how the engine shuts down.

use std::time::Duration;

/// The minimum time between SIGTERM and the first release under [`OnTerm::Release`].
///
/// SIGTERM does not prove that the application has exited. When a pod's grace period runs out, the
/// kubelet signals the sidecar while the application may still be running, and kills both 2 s
/// later. This delay is longer than those 2 s, so the sidecar of such a pod releases nothing.
const MIN_GRACE_BEFORE_RELEASE: Duration = Duration::from_secs(3);

/// How long the shutdown waits at most for the `notice` of a stream. If an owner with a longer one
/// has not released its lease by then, its key is left to expire at the backend.
pub(super) const MAX_NOTICE_WAIT: Duration = Duration::from_secs(30);

/// How long the shutdown waits for the backends to confirm releases.
pub(super) const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Controls how the engine shuts down. The default is [`OnTerm::Lapse`] without a grace period.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShutdownOptions {
    /// How long leases stay active after the drain begins.
    pub(super) grace: Duration,
    /// What happens to the leases that remain after the grace period.
    pub(super) on_term: OnTerm,
}

impl ShutdownOptions {
    /// Creates the options. With [`OnTerm::Release`], the grace period is raised to at least 3 s.
    pub fn new(grace: Duration, on_term: OnTerm) -> Self {
        let grace = match on_term {
            OnTerm::Lapse => grace,
            OnTerm::Release => grace.max(MIN_GRACE_BEFORE_RELEASE),
        };
        Self { grace, on_term }
    }

    /// Returns the longest time from the start of the drain until the engine has stopped.
    pub fn max_duration(&self) -> Duration {
        self.grace + MAX_NOTICE_WAIT + RELEASE_TIMEOUT
    }
}

/// What happens to the leases that are still active when the sidecar exits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
pub enum OnTerm {
    /// Assume that the applications are still running, so each lease stays valid until its reported
    /// expiry. A lease with an open stream receives a `lost` event, and is released after its
    /// notice period. All other leases expire at the backend.
    #[default]
    Lapse,
    /// Assume that the applications have exited, and release the leases of `Efficiency` policies. A
    /// lease still lapses if its policy is for `Correctness` or if its owner is known to be alive,
    /// which means that the connection it was granted on is still open.
    Release,
}
