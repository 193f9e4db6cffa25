//! Turns a sweep or purge that keeps failing into a finding (invariant: No silent failure).
//!
//! Only a later sweep of the same process can end the finding. So after a failure, a backend must
//! stay connected and retry, even if it is idle or another process has swept meanwhile.

use parking_lot::Mutex;
use pawl_lock::{
    BackendError,
    backend::{Finding, status_reasons},
};

/// From how many failures in a row there is a finding.
const REPORTED_FAILURES: u32 = 3;

/// The number of sweeps that have failed in a row, and the last one's error.
#[derive(Debug, Default)]
pub(crate) struct SweepFailures(Mutex<Option<(u32, BackendError)>>);

impl SweepFailures {
    /// Records the end of a sweep, with its error if it has failed.
    pub(crate) fn record(&self, error: Option<&BackendError>) {
        if let Some(error) = error {
            tracing::debug!(%error, "failed to delete unused records; will retry");
        }

        let count = self.count().saturating_add(1);
        *self.0.lock() = error.map(|error| (count, error.clone()));
    }

    pub(crate) fn count(&self) -> u32 {
        self.0.lock().as_ref().map_or(0, |(count, _)| *count)
    }

    /// Runs a health check, and adds the finding to its result.
    ///
    /// If the check itself explains the failures, they are forgotten, so that no finding follows an
    /// outage. That includes a check that is cancelled, which is how it times out.
    pub(crate) async fn add_to(
        &self,
        check: impl Future<Output = Result<Vec<Finding>, BackendError>>,
    ) -> Result<Vec<Finding>, BackendError> {
        let forget = ForgetOnDrop(self);
        let mut findings = check.await?;

        let is_cause = |it: &Finding| it.is_fatal || it.reason == status_reasons::SWEEP_FORBIDDEN;
        if !findings.iter().any(is_cause) {
            std::mem::forget(forget);
            findings.extend(self.finding());
        }
        Ok(findings)
    }

    fn finding(&self) -> Option<Finding> {
        let (count, error) = self.0.lock().clone()?;
        let message =
            format!("unused records pile up at the server, because deleting them fails: {error}");
        (count >= REPORTED_FAILURES).then(|| Finding::warning(status_reasons::SWEEP_FAILS, message))
    }
}

struct ForgetOnDrop<'a>(&'a SweepFailures);

impl Drop for ForgetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.record(None);
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn failures_that_a_check_explains_are_forgotten() {
        let forbidden = Finding::warning(status_reasons::SWEEP_FORBIDDEN, "");
        let full = Finding::fatal(status_reasons::BACKEND_FULL, "");
        let unrelated = Finding::warning(status_reasons::SERVER_ALONE, "");

        for (check, is_explained) in [
            (pending().boxed(), true),
            (ready(Err(BackendError::timeout())).boxed(), true),
            (ready(Ok(vec![forbidden])).boxed(), true),
            (ready(Ok(vec![full])).boxed(), true),
            (ready(Ok(vec![unrelated])).boxed(), false),
        ] {
            let failures = SweepFailures::default();
            for _ in 0..REPORTED_FAILURES {
                failures.record(Some(&BackendError::timeout()));
            }

            failures.add_to(check).now_or_never();
            assert_eq!(failures.finding().is_none(), is_explained);
        }
    }
}
