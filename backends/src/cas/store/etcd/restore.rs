//! Detects that the cluster was restored from a backup or replaced, and so may have lost holds that
//! it had granted.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use pawl_lock::{
    BackendError, Instant,
    backend::{CallOutcome, ErrorCategory},
};

use super::proto::ResponseHeader;

/// Tracks the cluster's id and revision across responses, and pauses grants when they reveal a
/// restore.
#[derive(Default)]
pub(super) struct RestoreDetector(Mutex<ObservedCluster>);

#[derive(Default)]
struct ObservedCluster {
    /// The id in the latest response, or 0 before the first one.
    cluster_id: u64,
    /// The highest revision seen since the last restore.
    revision: i64,
    /// The end of the recovery pause. No hold is granted before this instant.
    paused_until: Instant,
    /// Whether a restore was detected here, but has not been published to other sidecars yet.
    has_unpublished_restore: bool,
}

impl RestoreDetector {
    /// Returns the highest revision seen so far. The response to a call that starts now cannot have
    /// a lower one, unless the cluster is restored.
    pub(super) fn highest_revision(&self) -> i64 {
        self.state().revision
    }

    /// Checks the header of a response, and returns its revision. `min_revision` is the value of
    /// [`Self::highest_revision`] when the call started.
    ///
    /// # Errors
    /// Fails if the cluster id has changed or the revision is below `min_revision`, which means
    /// that the cluster was restored. Holds that were granted after the backup are then missing, so
    /// nothing is granted for `max_ttl`.
    pub(super) fn check_response(
        &self,
        header: Option<ResponseHeader>,
        min_revision: i64,
        now: Instant,
        max_ttl: Duration,
    ) -> Result<i64, BackendError> {
        let header = header.unwrap_or_default();
        let mut state = self.state();

        let is_other_cluster = state.cluster_id != 0 && state.cluster_id != header.cluster_id;
        if is_other_cluster || header.revision < min_revision {
            *state = ObservedCluster {
                cluster_id: header.cluster_id,
                revision: header.revision,
                paused_until: now.saturating_add(max_ttl),
                has_unpublished_restore: true,
            };
            return Err(recovery_pause_error(max_ttl).with_outcome(CallOutcome::Unknown));
        }

        state.cluster_id = header.cluster_id;
        state.revision = state.revision.max(header.revision);
        Ok(header.revision)
    }

    /// Records a restore that the scope's base key revealed, and pauses grants until `until`.
    pub(super) fn record_restore(&self, until: Instant) {
        let mut state = self.state();
        state.paused_until = state.paused_until.max(until);
        state.has_unpublished_restore = true;
    }

    /// Returns whether this process has detected a restore for which it has not yet written a pause
    /// marker.
    pub(super) fn has_unpublished_restore(&self) -> bool {
        self.state().has_unpublished_restore
    }

    /// Records that the pause marker has been written, so that other sidecars see the restore.
    pub(super) fn mark_published(&self) {
        self.state().has_unpublished_restore = false;
    }

    /// Fails during the recovery pause.
    pub(super) fn ensure_may_grant(&self, now: Instant) -> Result<(), BackendError> {
        let remaining = self.state().paused_until.saturating_since(now);
        if remaining.is_zero() {
            Ok(())
        } else {
            Err(recovery_pause_error(remaining))
        }
    }

    fn state(&self) -> MutexGuard<'_, ObservedCluster> {
        self.0.lock()
    }
}

/// Builds the error for a grant that is refused during the recovery pause.
pub(super) fn recovery_pause_error(remaining: Duration) -> BackendError {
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

    fn header(cluster_id: u64, revision: i64) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id,
            revision,
        })
    }

    #[test]
    fn restore_pauses_grants_for_the_max_ttl() {
        for restored in [header(1, 5), header(2, 500)] {
            let detector = RestoreDetector::default();
            assert_eq!(
                detector
                    .check_response(header(1, 10), 0, at(1), HOUR)
                    .unwrap(),
                10
            );

            // A response that was overtaken by a later one has an older revision. That does not
            // indicate a restore.
            assert_eq!(
                detector
                    .check_response(header(1, 9), 8, at(1), HOUR)
                    .unwrap(),
                9
            );
            assert!(detector.ensure_may_grant(at(1)).is_ok());

            let min_revision = detector.highest_revision();
            assert_eq!(min_revision, 10);
            assert!(
                detector
                    .check_response(restored, min_revision, at(2), HOUR)
                    .is_err()
            );

            let refused = detector.ensure_may_grant(at(3_601)).unwrap_err();
            assert_eq!(refused.reason(), Some("EtcdRestored"));
            assert!(detector.ensure_may_grant(at(3_602)).is_ok());

            // The restored cluster is the new baseline.
            assert!(
                detector
                    .check_response(restored, detector.highest_revision(), at(3), HOUR)
                    .is_ok()
            );
        }
    }
}
