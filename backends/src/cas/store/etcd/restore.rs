//! Detects that the cluster was restored from a backup or replaced, and so may have lost holds that
//! it had granted.
//!
//! There are two signs of that: another cluster id, and a revision that went back. A sidecar that
//! sees one makes no further calls until it has written a pause marker, which stops the grants of
//! all sidecars. The same write records the restore in the scope's base key, so that a sidecar that
//! sees the signs much later does not start a second pause.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use pawl_lock::{
    BackendError, Instant,
    backend::{CallOutcome, ErrorCategory, status_reasons},
};
use serde::{Deserialize, Serialize};

use super::{EtcdStore, proto::ResponseHeader, scope_state::ScopeState, session::EtcdSession};

/// The remaining time that is reported for a pause that outlasts its expected end. etcd expires
/// leases only twice a second, and restarts their time after an election.
const MIN_REMAINING_PAUSE: Duration = Duration::from_millis(500);

pub(super) const PAUSE_CAUSE: &str = "etcd was restored from an older state, or replaced, and may \
                                      have lost locks that have not expired yet";

/// The last restore for which a sidecar has paused grants. It is all zeros if there was none.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct HandledRestore {
    /// Larger than that of any earlier restore that its writer knew of, and otherwise the server's
    /// time in milliseconds since the Unix epoch.
    number: u64,
    /// How long the pause lasts.
    pause_ms: u64,
}

/// Tracks the cluster's id and revision across responses.
#[derive(Default)]
pub(super) struct RestoreDetector(Mutex<ObservedCluster>);

#[derive(Default)]
struct ObservedCluster {
    /// The id in the latest response, or 0 before the first one.
    cluster_id: u64,
    /// The highest revision seen since the last restore.
    revision: i64,
    /// The [`HandledRestore::number`] of the cluster in which that revision was seen.
    known_restore: u64,
    /// Whether there was a sign of a restore that is not known to be handled.
    has_seen_sign: bool,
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
    /// Fails if the cluster id has changed or the revision is below `min_revision`.
    pub(super) fn check_response(
        &self,
        header: Option<ResponseHeader>,
        min_revision: i64,
    ) -> Result<i64, BackendError> {
        let header = header.unwrap_or_default();
        let mut state = self.state();
        let is_other_cluster = state.cluster_id != 0 && state.cluster_id != header.cluster_id;
        state.cluster_id = header.cluster_id;

        if is_other_cluster || header.revision < min_revision {
            state.revision = header.revision;
            state.has_seen_sign = true;

            let message = "etcd was restored from an older state, or replaced";
            return Err(BackendError::new(
                ErrorCategory::Unavailable,
                CallOutcome::Unknown,
                message,
            ));
        }

        state.revision = state.revision.max(header.revision);
        Ok(header.revision)
    }

    /// Returns whether there was a sign of a restore that is not known to be handled.
    pub(super) fn has_seen_sign(&self) -> bool {
        self.state().has_seen_sign
    }

    /// Returns whether this process must pause grants for `max_ttl`, given the last restore that
    /// the scope has recorded. A pause that began after this process's last call, and that was long
    /// enough, has already outlasted its holds.
    pub(super) fn needs_pause(&self, recorded: HandledRestore, max_ttl: Duration) -> bool {
        let state = self.state();
        let is_handled = recorded.number > state.known_restore
            && Duration::from_millis(recorded.pause_ms) >= max_ttl;
        state.has_seen_sign && !is_handled
    }

    /// Returns the restore to record along with a new pause of `max_ttl`.
    pub(super) fn next_restore(
        &self,
        recorded: HandledRestore,
        wall_ms: i64,
        max_ttl: Duration,
    ) -> HandledRestore {
        let latest = recorded.number.max(self.state().known_restore);
        HandledRestore {
            number: (latest + 1).max(u64::try_from(wall_ms).unwrap_or(0)),
            pause_ms: u64::try_from(max_ttl.as_millis()).unwrap_or(u64::MAX),
        }
    }

    /// Records that no pause is needed, in a cluster whose last restore is `recorded`.
    pub(super) fn mark_handled(&self, recorded: HandledRestore) {
        let mut state = self.state();
        state.known_restore = recorded.number;
        state.has_seen_sign = false;
    }

    /// Records that a write has succeeded in a cluster whose last restore is `recorded`. That
    /// restore's pause says nothing about the holds that this process has from now on.
    pub(super) fn record_write(&self, recorded: HandledRestore) {
        let mut state = self.state();
        if !state.has_seen_sign {
            state.known_restore = state.known_restore.max(recorded.number);
        }
    }

    fn state(&self) -> MutexGuard<'_, ObservedCluster> {
        self.0.lock()
    }
}

/// Returns how long the recovery pause for a policy lasts. etcd leases count in whole seconds.
pub(super) const fn pause_length(max_ttl: Duration) -> Duration {
    Duration::from_secs(max_ttl.as_secs() + 1)
}

impl EtcdStore {
    /// Fails during a recovery pause, because holders that the restore forgot may still be active.
    pub(super) async fn ensure_may_grant(&self, session: &EtcdSession) -> Result<(), BackendError> {
        {
            let state = self.scope_state.lock();
            if state.paused_until_ms().is_none() && !self.is_pause_pending(&state) {
                return Ok(());
            }
        }

        // The pause may have ended since the state was cached.
        let (_, state) = self
            .read_scope_state(&session.connection)
            .await
            .map_err(|error| error.with_outcome(CallOutcome::NotApplied))?;
        let Some(until) = self.pause_end(&state) else {
            return Ok(());
        };
        Err(BackendError::recovering(until, PAUSE_CAUSE).with_reason(status_reasons::RECOVERING))
    }

    /// Returns whether there are signs of a restore, whose pause this sidecar may not begin.
    pub(super) fn is_pause_pending(&self, state: &ScopeState) -> bool {
        if self.config.participant.has_full_access() {
            return false;
        }

        let observed = self.restore_detector.state();
        observed.has_seen_sign || state.belongs_to_other_cluster(observed.cluster_id)
    }

    /// Returns the expected end of the recovery pause, if this state has one or one is pending.
    pub(super) fn pause_end(&self, state: &ScopeState) -> Option<Instant> {
        let remaining = if self.is_pause_pending(state) {
            pause_length(self.max_ttl())
        } else {
            let wall_ms = self.connections.dialer().server_clock.unix_millis();
            let remaining_ms = state.paused_until_ms()?.saturating_sub(wall_ms);
            Duration::from_millis(u64::try_from(remaining_ms).unwrap_or(0))
        };

        let now = self.config.clock.now();
        Some(now.saturating_add(remaining.max(MIN_REMAINING_PAUSE)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_hours(1);

    fn header(cluster_id: u64, revision: i64) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id,
            revision,
        })
    }

    /// Returns a detector that has seen revision 10 of a cluster, and then `restored`.
    fn after_restore(known: HandledRestore, restored: Option<ResponseHeader>) -> RestoreDetector {
        let detector = RestoreDetector::default();
        detector.mark_handled(known);
        assert_eq!(detector.check_response(header(1, 10), 0).unwrap(), 10);

        // A response that was overtaken by a later one has an older revision. That does not
        // indicate a restore.
        assert_eq!(detector.check_response(header(1, 9), 8).unwrap(), 9);
        assert!(!detector.needs_pause(known, HOUR));

        assert!(
            detector
                .check_response(restored, detector.highest_revision())
                .is_err()
        );
        detector
    }

    #[test]
    fn each_sign_of_a_restore_needs_a_pause() {
        let none = HandledRestore::default();
        for restored in [header(1, 5), header(2, 500)] {
            let detector = after_restore(none, restored);
            assert!(detector.needs_pause(none, HOUR));

            // The restored cluster is the new baseline.
            assert!(
                detector
                    .check_response(restored, detector.highest_revision())
                    .is_ok()
            );
        }
    }

    /// Another sidecar handles a restore while this one stays connected and goes on writing.
    #[test]
    fn a_pause_before_the_last_write_does_not_cover_the_next_restore() {
        let detector = RestoreDetector::default();
        let handled = detector.next_restore(HandledRestore::default(), 1, HOUR);
        detector.check_response(header(1, 10), 0).unwrap();
        detector.record_write(handled);

        assert!(detector.check_response(header(1, 5), 10).is_err());
        assert!(detector.needs_pause(handled, HOUR));
    }

    #[test]
    fn only_a_newer_pause_that_is_long_enough_counts_as_handled() {
        let restore = |number, pause: Duration| HandledRestore {
            number,
            pause_ms: pause.as_secs() * 1_000,
        };
        let detector = after_restore(restore(7, HOUR), header(1, 5));

        // The backup is from after the last restore, or from before it.
        assert!(detector.needs_pause(restore(7, HOUR), HOUR));
        assert!(detector.needs_pause(restore(3, HOUR), HOUR));

        assert!(detector.needs_pause(restore(8, HOUR / 2), HOUR));
        assert!(!detector.needs_pause(restore(8, HOUR), HOUR));

        // The number increases even if the server's clock is behind.
        assert_eq!(detector.next_restore(restore(3, HOUR), 1, HOUR).number, 8);
    }
}
