//! On whose behalf a backend talks to its server, and what it may change there.

use pawl_lock::{
    Instant, Owner,
    backend::{Finding, status_reasons},
};

/// The reason of the finding that says what a health check has left out, for lack of
/// [`Access::Full`]. Such a sidecar has no status that the operator reads.
pub const NOT_CHECKED: &str = "NotChecked";
/// The reason of the finding for a recovery pause that only a sidecar with [`Access::Full`] begins.
pub const PAUSE_PENDING: &str = "PausePending";

/// The sidecar that a backend is opened for.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Participant {
    /// The name of its pod or host, which its holds show as
    /// [`Holder::host`](pawl_lock::backend::Holder::host).
    pub host: Option<Owner>,
    /// What it may change at the server.
    pub access: Access,
}

/// What a backend may change at its server.
///
/// The policy of a command that somebody types has default values, and not those of the sidecars
/// that really use the server. So only [`Access::Full`] lets a policy leave any trace there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Access {
    /// It also installs what the server lacks, tests it with writes, records its ttls for the
    /// recovery pause, and deletes unused records.
    #[default]
    Full,
    /// It changes only the keys that its calls name. It respects a recovery pause, and its holds
    /// should keep to [`Backend::covered_ttl`](pawl_lock::Backend::covered_ttl).
    Guest,
    /// It writes nothing, and works with a login that can only read. A call that would write fails.
    ReadOnly,
}

impl Participant {
    /// Creates a sidecar with [`Access::Full`] that runs on this pod or host.
    pub const fn on(host: Owner) -> Self {
        Self {
            host: Some(host),
            access: Access::Full,
        }
    }

    pub(crate) fn has_full_access(&self) -> bool {
        self.access == Access::Full
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.access == Access::ReadOnly
    }
}

/// Returns the finding that lists what a health check could not find out without writing.
pub(crate) fn not_checked(subjects: &str) -> Finding {
    Finding::warning(NOT_CHECKED, subjects)
}

/// Returns the finding for a recovery pause that is expected to end at `until`.
pub(crate) fn pause_finding(until: Instant, is_pending: bool, cause: &str) -> Finding {
    if !is_pending {
        return Finding::recovering(status_reasons::RECOVERING, until, cause);
    }

    let message = format!(
        "that is an estimate, because the pause has not begun: it begins when a sidecar or \
         `pawl run` connects, and their policy may change its length; {cause}"
    );
    Finding::recovering(PAUSE_PENDING, until, message)
}
