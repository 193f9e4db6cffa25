//! The *history*: the log lines that say afterwards who held a key, and what became of a run.
//!
//! It has every loss and every outcome of a `once` run. It has the start and the end of a lease
//! only if that lasts until its first renewal, or if the policy lists its key in `keys.log`.
//!
//! No line has a lease id, which is a secret. Callers' text is only ever passed as a string field,
//! which each log format quotes and escapes. `docs/troubleshooting.md` describes the fields.

use std::time::Duration;

use pawl_lock::{BackendError, Instant, Key, LossReason, Occurrence, Owner, PolicyName};
use sha2::{Digest as _, Sha256};
use tracing::Level;

use super::{ended::LeaseEnd, table::ActiveLease};
use crate::engine::{EngineError, LeaseInfo, backend::PolicyBackend};
use line::{HistoryLine, LeaseFields, Outcome, TARGET};
use rate_limit::RateLimit;

mod line;
mod rate_limit;

/// How long after a failed backend call it is still reported as a possible cause.
const MAX_ERROR_AGE: Duration = Duration::from_mins(1);
/// How many bytes of its SHA-256 digest stand for a key.
const DIGEST_BYTES: usize = 8;

/// Writes the history, up to a rate limit.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// Whether keys are replaced by their digests.
    pub(crate) hashes_keys: bool,
    limit: RateLimit,
}

/// What the history knows of a lease.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LeaseHistory {
    /// Whether `keys.log` lists one of its keys.
    pub(crate) is_listed: bool,
    /// Whether its start has been recorded, so that its end must be too.
    has_start: bool,
}

/// An acquire whose result belongs in the history, even if it is not a lease.
#[derive(Debug)]
pub(crate) struct RecordedAcquire {
    pub(crate) policy: PolicyName,
    pub(crate) keys: Vec<Key>,
    pub(crate) owner: Owner,
    /// Set for a `once` run.
    pub(crate) occurrence: Option<Occurrence>,
    pub(crate) skips_if_held: bool,
    /// Whether `keys.log` lists one of its keys.
    pub(crate) is_listed: bool,
    pub(crate) started_at: Instant,
}

impl History {
    /// Records that a lease has started, unless that has been done.
    pub(crate) fn record_start(&mut self, now: Instant, lease: &mut ActiveLease) {
        if !lease.role.is_step() && !std::mem::replace(&mut lease.history.has_start, true) {
            self.write_lease(now, lease, Outcome::Started, None, None);
        }
    }

    /// Records the end of a lease, if it is a loss, the end of a run, or has a recorded start.
    pub(crate) fn record_end(&mut self, now: Instant, lease: &ActiveLease, end: LeaseEnd) {
        let (outcome, reason) = match (end, lease.mark.as_deref()) {
            (LeaseEnd::Lost(reason), _) => return self.record_loss(now, lease, reason),
            (LeaseEnd::Done, _) => (Outcome::Done, None),

            (LeaseEnd::Undelivered, Some(_)) => (Outcome::Refused, Some("cancelled")),
            (_, Some(mark)) if mark.is_requested => (Outcome::Failed, Some("not_marked")),
            (LeaseEnd::Disconnected, Some(_)) => (Outcome::Failed, Some("disconnected")),
            (LeaseEnd::Released, Some(_)) => (Outcome::Failed, Some("released")),

            (_, None) if !lease.history.has_start => return,
            (LeaseEnd::Undelivered, None) => (Outcome::Released, Some("cancelled")),
            (LeaseEnd::Disconnected, None) => (Outcome::Released, Some("disconnected")),
            (LeaseEnd::Released, None) => (Outcome::Released, None),
        };
        self.write_lease(now, lease, outcome, reason, None);
    }

    /// Records that a run is done after all, although its lease ended while its mark was written.
    pub(crate) fn record_late_mark(
        &mut self,
        now: Instant,
        lease: &LeaseInfo,
        occurrence: &Occurrence,
        is_listed: bool,
    ) {
        let grant = &lease.grants[0];
        let line = HistoryLine {
            occurrence: Some(occurrence),
            lease: Some(LeaseFields {
                token: grant.token,
                mode: lease.mode,
                granted_at: lease.granted_at,
                held_for: lease.held_for,
            }),
            ..HistoryLine::new(Outcome::Done, &lease.policy, &lease.owner)
        };
        self.write(now, &line, &grant.key, is_listed);
    }

    /// Records why a run did not start. `error` is `None` if its caller has left. A caller that
    /// skips a held key counts as a run.
    pub(crate) fn record_refusal(
        &mut self,
        now: Instant,
        acquire: &RecordedAcquire,
        error: Option<&EngineError>,
        backend: Option<&PolicyBackend>,
    ) {
        if acquire.occurrence.is_none() && !acquire.skips_if_held {
            return;
        }

        let mut line = HistoryLine {
            occurrence: acquire.occurrence.as_ref(),
            other_keys: acquire.keys.len().saturating_sub(1),
            waited: Some(now.saturating_since(acquire.started_at)),
            reason: Some(error.map_or("cancelled", EngineError::result_label)),
            ..HistoryLine::new(Outcome::Refused, &acquire.policy, &acquire.owner)
        };
        match error {
            Some(EngineError::Done { run, .. }) => {
                line.outcome = Outcome::Skipped;
                line.holder = run.as_ref().map(|run| (&run.owner, Some(run.token)));
            }
            Some(EngineError::Held { reason, holder, .. }) => {
                if reason.allows_skip() {
                    line.outcome = Outcome::Skipped;
                }
                line.reason = Some(reason.as_str());
                line.holder = holder.as_ref().map(|holder| (&holder.owner, holder.token));
            }
            Some(EngineError::TooManyOccurrences { .. }) => {
                line.reason = Some("too_many_occurrences");
            }
            Some(EngineError::Backend { error, .. }) => {
                line.backend_error = Some(self.format_error(error));
            }
            // A caller can give up before the call to a frozen server has timed out.
            None if let Some(backend) = backend => {
                let since = acquire.started_at;
                line.backend_error = self.recent_error(now, backend, since).or_else(|| {
                    let is_silent = backend.client.is_silent_since(since);
                    is_silent.then(|| "no response to a call yet".to_owned())
                });
            }
            _ => {}
        }

        for key in &acquire.keys {
            self.write(now, &line, key, acquire.is_listed);
        }
    }

    /// Returns the backend's last error, if it is recent and not from before `since`.
    fn recent_error(
        &self,
        now: Instant,
        backend: &PolicyBackend,
        since: Instant,
    ) -> Option<String> {
        let last_error = backend.client.last_error();
        last_error
            .as_ref()
            .filter(|(at, _)| *at >= since && now.saturating_since(*at) <= MAX_ERROR_AGE)
            .map(|(_, error)| self.format_error(error))
    }

    fn record_loss(&mut self, now: Instant, lease: &ActiveLease, reason: LossReason) {
        let backend = &lease.backend;
        let backend_error = self.recent_error(now, backend, lease.granted_instant);

        // A lease can expire before the call to a frozen server has timed out.
        let backend_error = backend_error.or_else(|| {
            let is_unanswered =
                reason == LossReason::Expired && backend.client.has_renewal_in_flight();
            is_unanswered.then(|| "no response to a renewal yet".to_owned())
        });

        let reason = Some(reason.as_str());
        self.write_lease(now, lease, Outcome::Lost, reason, backend_error);
    }

    /// Writes one line for each key of a lease, so that a search for any of them finds it.
    fn write_lease(
        &mut self,
        now: Instant,
        lease: &ActiveLease,
        outcome: Outcome,
        reason: Option<&'static str>,
        backend_error: Option<String>,
    ) {
        let settings = lease.backend.settings();
        let keys = lease.keys.as_slice();
        let mut line = HistoryLine {
            occurrence: lease.mark.as_ref().map(|mark| &mark.occurrence),
            other_keys: keys.len() - 1,
            reason,
            backend_error,
            ..HistoryLine::new(outcome, &settings.name, &lease.owner)
        };

        for leased in keys {
            line.lease = Some(LeaseFields {
                token: leased.token,
                mode: lease.mode,
                granted_at: lease.granted_at,
                held_for: now.saturating_since(lease.granted_instant),
            });
            self.write(now, &line, &leased.key, lease.history.is_listed);
        }
    }

    fn write(&mut self, now: Instant, line: &HistoryLine<'_>, key: &Key, is_listed: bool) {
        // A line that the log's level hides does not count as suppressed.
        let is_enabled =
            line.outcome == Outcome::Lost || tracing::enabled!(target: TARGET, Level::INFO);
        if is_enabled && self.limit.admit(now, line.outcome, is_listed) {
            line.write(&self.format_key(key));
        }
    }

    /// Logs how many lines of each outcome were suppressed since the last call, if any were.
    pub(crate) fn report_suppressed(&mut self) {
        for (outcome, suppressed) in self.limit.take_suppressed() {
            tracing::warn!(
                target: TARGET,
                parent: None,
                suppressed_outcome = outcome.as_str(),
                suppressed,
                "suppressed lines beyond the rate limit"
            );
        }
    }

    /// Returns the key as the log may show it.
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

    /// Returns the error as the log may show it. Its message can contain any key.
    fn format_error(&self, error: &BackendError) -> String {
        if self.hashes_keys {
            error.category().as_str().to_owned()
        } else {
            error.to_string()
        }
    }
}
