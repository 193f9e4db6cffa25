//! Detects that the cluster was restored from a backup or replaced, and so may have lost holds that
//! it had granted.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use pawl_lock::{
    BackendError, Instant,
    backend::{CallOutcome, ErrorCategory},
};

use super::proto::Header;

/// Tracks the cluster's id and revision across responses, and pauses grants when they reveal a
/// restore.
#[derive(Default)]
pub(super) struct Trust(Mutex<Observed>);

#[derive(Default)]
struct Observed {
    /// The id in the latest response, or 0 before the first one.
    cluster: u64,
    /// The highest revision seen since the last restore.
    revision: i64,
    /// The end of the recovery pause. No hold is granted before this instant.
    closed_until: Instant,
    /// Whether a restore was detected here, but has not been published to other sidecars yet.
    is_news: bool,
}

impl Trust {
    /// Returns the highest revision seen so far. The response to a call that starts now cannot have
    /// a lower one, unless the cluster is restored.
    pub(super) fn revision(&self) -> i64 {
        self.state().revision
    }

    /// Checks the header of a response, and returns its revision. `min_revision` is the value of
    /// [`Self::highest_revision`] when the call started.
    ///
    /// # Errors
    /// Fails if the cluster id has changed or the revision is below `min_revision`, which means
    /// that the cluster was restored. Holds that were granted after the backup are then missing, so
    /// nothing is granted for `max_ttl`.
    pub(super) fn check(
        &self,
        header: Option<Header>,
        min_revision: i64,
        now: Instant,
        max_ttl: Duration,
    ) -> Result<i64, BackendError> {
        let header = header.unwrap_or_default();
        let mut state = self.state();

        let is_other_cluster = state.cluster != 0 && state.cluster != header.cluster_id;
        if is_other_cluster || header.revision < min_revision {
            *state = Observed {
                cluster: header.cluster_id,
                revision: header.revision,
                closed_until: now.saturating_add(max_ttl),
                is_news: true,
            };
            return Err(restored(max_ttl).with_outcome(CallOutcome::Unknown));
        }

        state.cluster = header.cluster_id;
        state.revision = state.revision.max(header.revision);
        Ok(header.revision)
    }

    /// Records a restore that the scope's base key revealed, and pauses grants until `until`.
    pub(super) fn close(&self, until: Instant) {
        let mut state = self.state();
        state.closed_until = state.closed_until.max(until);
        state.is_news = true;
    }

    /// Returns whether this process has detected a restore for which it has not yet written a pause
    /// marker.
    pub(super) fn has_news(&self) -> bool {
        self.state().is_news
    }

    /// Records that the pause marker has been written, so that other sidecars see the restore.
    pub(super) fn is_told(&self) {
        self.state().is_news = false;
    }

    /// Fails during the recovery pause.
    pub(super) fn may_grant(&self, now: Instant) -> Result<(), BackendError> {
        let remaining = self.state().closed_until.saturating_since(now);
        if remaining.is_zero() {
            Ok(())
        } else {
            Err(restored(remaining))
        }
    }

    fn state(&self) -> MutexGuard<'_, Observed> {
        self.0.lock()
    }
}

/// Builds the error for a grant that is refused during the recovery pause.
pub(super) fn restored(remaining: Duration) -> BackendError {
    let message = format!(
        "etcd was restored from an older state, or replaced: nothing is granted for {} s, until all earlier holds have \
         ended",
        remaining.as_secs() + 1
    );
    BackendError::new(ErrorCategory::Unavailable, CallOutcome::NotApplied, message)
        .with_reason("EtcdRestored")
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_hours(1);

    fn at(seconds: u64) -> Instant {
        Instant::from_nanos(seconds * 1_000_000_000)
    }

    fn header(cluster_id: u64, revision: i64) -> Option<Header> {
        Some(Header {
            cluster_id,
            revision,
        })
    }

    #[test]
    fn a_restored_cluster_grants_nothing_for_the_longest_ttl() {
        for restored in [header(1, 5), header(2, 500)] {
            let trust = Trust::default();
            assert_eq!(trust.check(header(1, 10), 0, at(1), HOUR).unwrap(), 10);

            // A response that was overtaken by a later one has an older revision. That does not
            // indicate a restore.
            assert_eq!(trust.check(header(1, 9), 8, at(1), HOUR).unwrap(), 9);
            assert!(trust.may_grant(at(1)).is_ok());

            let min_revision = trust.revision();
            assert_eq!(min_revision, 10);
            assert!(trust.check(restored, min_revision, at(2), HOUR).is_err());

            let refused = trust.may_grant(at(3_601)).unwrap_err();
            assert_eq!(refused.reason(), Some("EtcdRestored"));
            assert!(trust.may_grant(at(3_602)).is_ok());

            // The restored cluster is the new baseline.
            assert!(trust.check(restored, trust.revision(), at(3), HOUR).is_ok());
        }
    }
}
