//! The options of the engine's end.

use std::time::Duration;

/// How long leases live on after SIGTERM before [`OnTerm::Release`] releases any.
///
/// SIGTERM does not prove that the application has ended. Once a pod's grace period is over, the kubelet signals the
/// sidecar while the application may still run, and kills both 2 s later. This is longer, so that the sidecar of such a
/// pod releases nothing.
const RELEASE_AFTER: Duration = Duration::from_secs(3);

/// How an engine ends. By default no lease lives on, and all lapse.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShutdownOptions {
    /// How long leases live on after the drain began.
    pub(super) grace: Duration,
    /// The fate of the leases that are left then.
    pub(super) on_term: OnTerm,
}

impl ShutdownOptions {
    /// An end with this grace, or with one of 3 s if that is longer and leases are to be released.
    pub fn new(grace: Duration, on_term: OnTerm) -> Self {
        let grace = match on_term {
            OnTerm::Lapse => grace,
            OnTerm::Release => grace.max(RELEASE_AFTER),
        };
        Self { grace, on_term }
    }

    /// How long leases live on after the drain began.
    pub fn grace(&self) -> Duration {
        self.grace
    }
}

/// The fate of the leases that are left when the process ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
pub enum OnTerm {
    /// Their applications may live on, so they stay valid until the time that their owners were answered. A lease on a
    /// stream gets the event `lost` and is released; any other expires at the backend.
    #[default]
    Lapse,
    /// Their applications have probably ended, as in a pod that is deleted. Leases of policies for `Efficiency` are
    /// released. A lease lapses if its policy is for `Correctness`, or if its owner is known to live: the connection on
    /// which it was granted is still open, or the process that it is bound to still runs.
    Release,
}
