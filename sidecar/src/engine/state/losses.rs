//! Records each lost lease in the log and in the metrics.

use std::time::Duration;

use pawl_lock::{BackendError, Instant, Key, LossReason};
use sha2::{Digest as _, Sha256};

use super::lease_table::ActiveLease;

/// How many losses are logged within one [`RATE_WINDOW`]. An outage can end all leases at once.
const MAX_LINES_PER_WINDOW: u32 = 100;
const RATE_WINDOW: Duration = Duration::from_secs(10);
/// How long after a failed backend call it is still reported as a possible cause of a loss.
const MAX_ERROR_AGE: Duration = Duration::from_mins(1);
/// How many bytes of its SHA-256 digest stand for a key.
const DIGEST_BYTES: usize = 8;

/// Writes one warning for each lost lease, up to a rate limit.
#[derive(Debug, Default)]
pub(crate) struct LossLog {
    /// Whether keys are replaced by their digests.
    pub(crate) hashes_keys: bool,
    window_end: Instant,
    lines_in_window: u32,
    /// The number of losses that have been neither logged nor reported as suppressed.
    suppressed: u64,
}

impl LossLog {
    /// Counts and logs the loss of a lease. A lease of several keys is described by its first one.
    pub(crate) fn record(&mut self, now: Instant, lease: &ActiveLease, reason: LossReason) {
        let backend = &lease.backend;
        backend.shared.metrics.record_loss(reason);
        if !self.admit_line(now) {
            return;
        }

        let last_error = backend.last_error.borrow();
        let backend_error = last_error
            .as_ref()
            .filter(|(at, _)| {
                *at >= lease.granted_instant && now.saturating_since(*at) <= MAX_ERROR_AGE
            })
            .map(|(_, error)| self.format_error(error));

        // A lease can expire before the call to a frozen server has timed out.
        let backend_error = backend_error.or_else(|| {
            let is_unanswered = reason == LossReason::Expired
                && backend.call_queues.borrow().has_renewal_in_flight();
            is_unanswered.then(|| "no response to a renewal yet".to_owned())
        });

        let keys = lease.keys.as_slice();
        tracing::warn!(
            policy = %backend.settings().name,
            key = self.format_key(&keys[0].key),
            other_keys = (keys.len() > 1).then(|| keys.len() - 1),
            owner = lease.owner.as_str(),
            token = keys[0].token.get(),
            held_for = ?now.saturating_since(lease.granted_instant),
            reason = reason.as_str(),
            backend_error,
            "lost a lease"
        );
    }

    /// Returns the key as warnings may show it.
    pub(crate) fn format_key(&self, key: &Key) -> String {
        if !self.hashes_keys {
            return key.as_str().to_owned();
        }

        let digest = Sha256::digest(key.as_str());
        let prefix = digest[..DIGEST_BYTES]
            .iter()
            .fold(0_u64, |prefix, byte| prefix << 8 | u64::from(*byte));
        format!("sha256:{prefix:016x}")
    }

    /// Returns the error as warnings may show it. Its message can contain any key.
    fn format_error(&self, error: &BackendError) -> String {
        if self.hashes_keys {
            error.category().as_str().to_owned()
        } else {
            error.to_string()
        }
    }

    /// Logs how many losses were suppressed since the last call, if there were any.
    pub(crate) fn report_suppressed(&mut self) {
        let suppressed = std::mem::take(&mut self.suppressed);
        if suppressed > 0 {
            tracing::warn!(suppressed, "suppressed warnings about more lost leases");
        }
    }

    /// Returns whether the rate limit allows another line. If not, the line counts as suppressed.
    fn admit_line(&mut self, now: Instant) -> bool {
        if now >= self.window_end {
            self.window_end = now.saturating_add(RATE_WINDOW);
            self.lines_in_window = 0;
        }

        let is_admitted = self.lines_in_window < MAX_LINES_PER_WINDOW;
        if is_admitted {
            self.lines_in_window += 1;
        } else {
            self.suppressed += 1;
        }
        is_admitted
    }
}
