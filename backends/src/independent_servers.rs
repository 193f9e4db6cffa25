//! Detects independent servers behind one address, such as a Service that selects two pods. Each of
//! them would grant the same key.
//!
//! Now and then, a health check *visits* the address: it opens a new connection, and finds out
//! which writable server that has reached. A restart or a failover leads from one server to the
//! next, and never back. So if the visits reach A, B and A again, nothing is granted until they
//! have not returned to an earlier server for three minutes.
//!
//! That needs ids by which a server that has restarted, or was demoted and promoted again, is not
//! taken for its former self. Each backend explains its own.

use std::time::Duration;

use parking_lot::Mutex;
use pawl_lock::{
    BackendError,
    backend::{ErrorCategory, Finding, status_reasons},
};
use rand::RngExt;
use tokio::time::Instant;

#[cfg(test)]
mod tests;

/// How long a server is remembered. This spans several checks of an idle sidecar, and an address
/// that is deliberately moved back later than that costs nothing.
pub(crate) const MEMORY: Duration = Duration::from_mins(30);
/// How long the visits must be clean before locks are granted again.
const CLEAN_PERIOD: Duration = Duration::from_mins(3);
/// How much of [`CLEAN_PERIOD`] one visit can prove, so that an outage does not count as clean.
const MAX_CLEAN_STEP: Duration = Duration::from_mins(1);
/// For how long visits are more frequent after they have last reached another server.
const SUSPICION_PERIOD: Duration = Duration::from_mins(5);
/// The minimum time between those visits.
const SUSPICIOUS_VISIT_DELAY: Duration = Duration::from_secs(5);

/// What a new connection has learned about a writable server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Visit {
    /// The id that the server had, if any.
    pub(crate) old_id: Option<u64>,
    /// The id that it has from now on, which may be the same.
    pub(crate) new_id: u64,
}

/// Decides from the visits of one address whether locks are refused.
pub(crate) struct IndependentServerDetector {
    /// The address, for messages.
    address: String,
    state: Mutex<DetectorState>,
}

#[derive(Default)]
struct DetectorState {
    /// The id of each server and the time of its last visit, oldest first.
    servers: Vec<(u64, Instant)>,
    /// For how much longer the visits must be clean. Locks are refused unless this is zero.
    clean_time_left: Duration,
}

impl IndependentServerDetector {
    pub(crate) fn new(address: String) -> Self {
        Self {
            address,
            state: Mutex::default(),
        }
    }

    /// Records a visit. Visits must not overlap, because their order is the evidence.
    ///
    /// Returns whether this one has ended a refusal. The caller must then discard its connections
    /// to other servers, which may have left the address and still be running.
    #[must_use]
    pub(crate) fn record(&self, now: Instant, visit: Visit) -> bool {
        let DetectorState {
            servers,
            clean_time_left,
        } = &mut *self.state.lock();
        let was_refusing = !clean_time_left.is_zero();
        let since_last_visit = servers.last().map_or_default(|(_, at)| now - *at);

        servers.retain(|(_, at)| now - *at < MEMORY);
        let known = servers.iter().position(|(id, _)| Some(*id) == visit.old_id);
        *clean_time_left = match known {
            Some(index) if index + 1 < servers.len() => CLEAN_PERIOD,
            _ => clean_time_left.saturating_sub(since_last_visit.min(MAX_CLEAN_STEP)),
        };

        if let Some(index) = known {
            servers.remove(index);
        }
        servers.push((visit.new_id, now));

        was_refusing && clean_time_left.is_zero()
    }

    /// Returns how long to wait for the next visit, if each costs an extra login. With a health
    /// check every 30 s, that is every second check on average, and every check after a change.
    pub(crate) fn next_visit_delay(&self, now: Instant, rng: &mut impl RngExt) -> Duration {
        match self.state.lock().servers[..] {
            [.., (_, previous_at), _] if now - previous_at < SUSPICION_PERIOD => {
                SUSPICIOUS_VISIT_DELAY
            }
            _ => rng.random_range(Duration::from_secs(15)..Duration::from_secs(75)),
        }
    }

    /// Returns whether locks are refused.
    pub(crate) fn is_refusing(&self) -> bool {
        !self.state.lock().clean_time_left.is_zero()
    }

    /// Returns the fatal finding, while locks are refused.
    pub(crate) fn finding(&self) -> Option<Finding> {
        self.is_refusing().then(|| {
            let message = format!(
                "the address {} leads to several independent servers, which would each grant the \
                 same key: make it lead to one server or one primary, and locks resume three \
                 minutes later",
                self.address
            );
            Finding::distrusting_holds(status_reasons::INDEPENDENT_SERVERS, message)
        })
    }

    /// Fails while locks are refused.
    pub(crate) fn check(&self) -> Result<(), BackendError> {
        self.finding().map_or(Ok(()), |finding| {
            let error = BackendError::not_applied(ErrorCategory::Unsafe, finding.message);
            Err(error.with_reason(finding.reason))
        })
    }
}
