//! Tracks the lease and its deadline.
//!
//! The sidecar renews the lease. The wrapper polls it for the remaining time, and counts that time
//! from just before the request, so that a delay can only make the deadline earlier. Events from
//! the stream cannot be used for this, because their age is unknown.

use std::{thread, time::Duration};

use pawl_lock::Instant;
use serde::Deserialize;

use crate::{
    clock::{self, POLL_INTERVAL},
    error::CliError,
    sidecar::SidecarClient,
};

/// The maximum time to wait for the response to a request about the lease.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The payload of the `granted` event.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct GrantedPayload {
    lease_id: String,
    policy: String,
    key: String,
    fencing_token: u64,
    ttl_ms: u64,
    expires_in_ms: u64,
    waited_ms: u64,
}

/// A granted lease, with the wrapper's local view of its deadline.
pub(super) struct HeldLease<'a> {
    sidecar: &'a SidecarClient<'a>,
    grant: GrantedPayload,
    ttl: Duration,
    deadline: Instant,
    /// When the last refresh of the deadline finished, whether or not it succeeded.
    refreshed_at: Instant,
}

impl<'a> HeldLease<'a> {
    /// Starts tracking a grant. `sent_at` is the instant just before the acquire request was sent.
    pub(super) fn new(
        sidecar: &'a SidecarClient<'a>,
        grant: GrantedPayload,
        sent_at: Instant,
    ) -> Self {
        let granted_at = sent_at.saturating_add(Duration::from_millis(grant.waited_ms));
        let remaining = Duration::from_millis(grant.expires_in_ms);

        Self {
            sidecar,
            // A new grant has at least half of its ttl left, unless `maxHold` is shorter. Cap the
            // ttl in that case, or SIGTERM (see `sigterm_at`) could be due before the command
            // starts.
            ttl: Duration::from_millis(grant.ttl_ms).min(remaining.saturating_mul(2)),
            deadline: granted_at.saturating_add(remaining),
            refreshed_at: granted_at,
            grant,
        }
    }

    /// Returns the environment variables for the command.
    pub(super) fn env_vars(&self) -> [(&'static str, String); 4] {
        [
            ("PAWL_FENCING_TOKEN", self.grant.fencing_token.to_string()),
            ("PAWL_KEY", self.grant.key.clone()),
            ("PAWL_POLICY", self.grant.policy.clone()),
            ("PAWL_URL", self.sidecar.url.clone()),
        ]
    }

    /// Returns when the command gets SIGTERM: when a third of the ttl remains. The sidecar starts
    /// to renew when two thirds remain, so by then it has been retrying for a third of the ttl.
    fn sigterm_at(&self) -> Instant {
        self.deadline.saturating_sub(self.ttl / 3)
    }

    /// Returns whether SIGTERM is due, which is only after a last refresh has failed to postpone
    /// it.
    pub(super) fn is_sigterm_due(&self) -> bool {
        self.refreshed_at >= self.sigterm_at()
    }

    /// Returns when the command gets SIGKILL: when a tenth of the ttl remains.
    pub(super) fn kill_at(&self) -> Instant {
        self.deadline.saturating_sub(self.ttl / 10)
    }

    /// Returns when to call [`Self::refresh`] next: at regular intervals, and one last time before
    /// SIGTERM.
    pub(super) fn refresh_at(&self) -> Instant {
        self.refreshed_at
            .saturating_add(self.ttl / 10)
            .min(self.sigterm_at())
    }

    /// Returns how long [`Self::refresh`] may block the wrapper while the command is running.
    pub(super) fn refresh_timeout(&self) -> Duration {
        let timeout = (self.ttl / 20).min(clock::time_until(self.kill_at()));
        timeout.clamp(Duration::from_millis(1), REQUEST_TIMEOUT)
    }

    /// Fetches the current deadline from the sidecar. If that fails, the deadline is unchanged. A
    /// loss is reported through the event stream instead.
    pub(super) fn refresh(&mut self, timeout: Duration) {
        let sent_at = clock::now();
        let response = self.sidecar.get(&self.path(), timeout);

        if let Some(remaining_ms) = response
            .ok()
            .and_then(|state| state["expiresInMs"].as_u64())
        {
            let deadline = sent_at.saturating_add(Duration::from_millis(remaining_ms));
            self.deadline = self.deadline.max(deadline);
        }
        self.refreshed_at = clock::now();
    }

    /// Returns whether the sidecar responds to a request about the lease within
    /// [`Self::refresh_timeout`].
    pub(super) fn is_sidecar_responding(&self) -> bool {
        let response = self.sidecar.get(&self.path(), self.refresh_timeout());
        matches!(response, Ok(_) | Err(CliError::Lost(_)))
    }

    /// Moves the deadline into the past, because another owner may already hold the key.
    pub(super) fn expire(&mut self) {
        self.deadline = Instant::default();
    }

    /// Releases the lease after the command has exited. Fails unless the lease is known to have
    /// been valid until then.
    pub(super) fn release(self) -> Result<(), CliError> {
        let is_before_deadline = clock::now() < self.deadline;
        match self.sidecar.delete(&self.path(), REQUEST_TIMEOUT) {
            Ok(_) => Ok(()),
            Err(lost @ CliError::Lost(_)) => Err(lost),
            Err(_) if is_before_deadline => Ok(()),
            Err(error) => Err(CliError::Lost(error.to_string())),
        }
    }

    /// Releases the lease, and marks the run as done. Retries until the outcome is known or the
    /// deadline has passed.
    pub(super) fn release_and_mark_done(self) -> Result<(), CliError> {
        let path = format!("{}?done=true", self.path());
        loop {
            match self.sidecar.delete(&path, REQUEST_TIMEOUT) {
                Ok(_) => return Ok(()),
                Err(CliError::Unavailable(_)) if clock::now() < self.deadline => {
                    thread::sleep(POLL_INTERVAL);
                }
                Err(error) => return Err(CliError::NotMarked(error.to_string())),
            }
        }
    }

    fn path(&self) -> String {
        format!("/v1/leases/{}", self.grant.lease_id)
    }
}
