//! Whether the cluster is still the one that granted the holds.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use pawl_lock::{
    BackendError, Instant,
    backend::{CallOutcome, ErrorCategory},
};

use super::proto::Header;

/// The state of the cluster, by its answers.
#[derive(Default)]
pub(super) struct Trust(Mutex<Observed>);

#[derive(Default)]
struct Observed {
    cluster: u64,
    revision: i64,
    /// No hold is granted before, because the cluster was restored from an older state.
    closed_until: Instant,
    /// Whether other sidecars do not know of that yet.
    is_news: bool,
}

impl Trust {
    /// The revision that the answer to a call which starts now must have reached.
    pub(super) fn revision(&self) -> i64 {
        self.state().revision
    }

    /// Checks an answer to a call that started at revision `floor`. A different cluster or an older revision means that
    /// the data was restored: holds that were granted since the backup are not in it, so nothing is granted for `longest`.
    pub(super) fn check(
        &self,
        header: Option<Header>,
        floor: i64,
        now: Instant,
        longest: Duration,
    ) -> Result<i64, BackendError> {
        let header = header.unwrap_or_default();
        let mut state = self.state();
        let is_other = state.cluster != 0 && state.cluster != header.cluster_id;
        if is_other || header.revision < floor {
            *state = Observed {
                cluster: header.cluster_id,
                revision: header.revision,
                closed_until: now.saturating_add(longest),
                is_news: true,
            };
            return Err(restored(longest).with_outcome(CallOutcome::Unknown));
        }
        state.cluster = header.cluster_id;
        state.revision = state.revision.max(header.revision);
        Ok(header.revision)
    }

    /// Notes that the cluster was restored, as the scope's keys show.
    pub(super) fn close(&self, until: Instant) {
        let mut state = self.state();
        state.closed_until = state.closed_until.max(until);
        state.is_news = true;
    }

    /// Whether this process has seen a restore that is not written to the cluster yet.
    pub(super) fn has_news(&self) -> bool {
        self.state().is_news
    }

    /// Notes that the restore is written to the cluster.
    pub(super) fn is_told(&self) {
        self.state().is_news = false;
    }

    /// An error while nothing may be granted.
    pub(super) fn may_grant(&self, now: Instant) -> Result<(), BackendError> {
        let left = self.state().closed_until.saturating_since(now);
        if left.is_zero() {
            Ok(())
        } else {
            Err(restored(left))
        }
    }

    fn state(&self) -> MutexGuard<'_, Observed> {
        self.0.lock()
    }
}

/// The error while nothing may be granted.
pub(super) fn restored(left: Duration) -> BackendError {
    let message = format!(
        "etcd was restored from an older state, or replaced: nothing is granted for {} s, until all earlier holds have \
         ended",
        left.as_secs() + 1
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
            // An answer that was overtaken is older than what is known by now, and no sign of a restore.
            assert_eq!(trust.check(header(1, 9), 8, at(1), HOUR).unwrap(), 9);
            assert!(trust.may_grant(at(1)).is_ok());
            let floor = trust.revision();
            assert_eq!(floor, 10);
            assert!(trust.check(restored, floor, at(2), HOUR).is_err());
            let refused = trust.may_grant(at(3_601)).unwrap_err();
            assert_eq!(refused.reason(), Some("EtcdRestored"));
            assert!(trust.may_grant(at(3_602)).is_ok());
            assert!(trust.check(restored, trust.revision(), at(3), HOUR).is_ok());
        }
    }
}
