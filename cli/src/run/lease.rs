//! Tracks the lease and its deadline.
//!
//! The sidecar renews the lease. `pawl` polls it for the remaining time, and counts that time from
//! just before the request, so that a delay can only make the deadline earlier. Events from the
//! stream cannot be used for this, because their age is unknown.

use std::{thread, time::Duration};

use pawl_api::{Grant, LeaseState};
use pawl_lock::Instant;
use serde::{Deserialize, Serialize, de::IgnoredAny};

use super::stream::EventStream;
use crate::{
    clock::{self, POLL_INTERVAL},
    error::CliError,
    sidecar::{RESPONSE_TIMEOUT, SidecarClient},
};

/// The maximum time to wait for the response to a request about the lease.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// What a run needs of the `granted` event. A holder sends it to its steps.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct GrantedPayload {
    lease_id: String,
    pub(super) policy: String,
    pub(super) key: String,
    pub(super) fencing_token: u64,
    pub(super) permit: Option<u8>,
    waited_ms: u64,
    #[serde(flatten)]
    times: LeaseTimes,
}

impl GrantedPayload {
    /// Returns `None` for a grant of several keys.
    pub(super) fn of(grant: Grant<'_>) -> Option<Self> {
        let only = grant.only_key?;
        Some(Self {
            lease_id: grant.lease_id.into_owned(),
            policy: grant.policy.into_owned(),
            key: only.key.into_owned(),
            fencing_token: only.fencing_token,
            permit: grant.permit,
            waited_ms: grant.waited_ms,
            times: LeaseTimes {
                ttl_ms: grant.ttl_ms,
                expires_in_ms: grant.expiry.expires_in_ms,
                held_for_ms: 0,
            },
        })
    }

    /// Returns the earliest time of the grant, if its request was sent after `sent_at`.
    pub(super) const fn granted_at(&self, sent_at: Instant) -> Instant {
        sent_at.saturating_add(Duration::from_millis(self.waited_ms))
    }

    pub(super) const fn ttl(&self) -> Duration {
        Duration::from_millis(self.times.ttl_ms)
    }
}

/// The times in a grant, or in the response to a request about the lease.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct LeaseTimes {
    ttl_ms: u64,
    expires_in_ms: u64,
    held_for_ms: u64,
}

/// A granted lease, with the local view of its deadline.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct HeldLease {
    id: String,
    /// The time on which the margins are based. It is the ttl, unless the whole lease is shorter.
    /// Otherwise a short `maxHold` would make SIGTERM due before the command starts.
    period: Duration,
    #[serde(with = "clock::as_nanos")]
    deadline: Instant,
    /// When the command gets SIGTERM: when a third of the period remains. The sidecar starts to
    /// renew when two thirds remain, so by then it has been retrying for a third of the ttl.
    #[serde(with = "clock::as_nanos")]
    sigterm_at: Instant,
    /// When all descendants get SIGKILL: when a tenth of the period remains.
    #[serde(with = "clock::as_nanos")]
    kill_at: Instant,
    /// When the last refresh of the deadline finished, whether or not it succeeded.
    #[serde(with = "clock::as_nanos")]
    refreshed_at: Instant,
}

impl HeldLease {
    /// Starts tracking a grant. `sent_at` is the instant just before the acquire request was sent.
    pub(super) fn new(grant: &GrantedPayload, sent_at: Instant) -> Self {
        let granted_at = grant.granted_at(sent_at);
        let mut lease = Self {
            id: grant.lease_id.clone(),
            refreshed_at: granted_at,
            ..Self::default()
        };

        lease.extend(grant.times, granted_at);
        lease
    }

    /// Applies times that the sidecar reported no earlier than `reported_at`. No instant moves
    /// back.
    fn extend(&mut self, times: LeaseTimes, reported_at: Instant) {
        let remaining = Duration::from_millis(times.expires_in_ms);
        let lifetime = Duration::from_millis(times.held_for_ms).saturating_add(remaining);
        self.period = Duration::from_millis(times.ttl_ms).min(lifetime);

        let deadline = reported_at.saturating_add(remaining);
        self.deadline = self.deadline.max(deadline);
        self.sigterm_at = deadline
            .saturating_sub(self.period / 3)
            .max(self.sigterm_at);
        self.kill_at = deadline.saturating_sub(self.period / 10).max(self.kill_at);
    }

    /// Returns whether SIGTERM is due, which is only after a last refresh has failed to postpone
    /// it.
    pub(super) fn is_sigterm_due(&self) -> bool {
        self.refreshed_at >= self.sigterm_at
    }

    pub(super) const fn kill_at(&self) -> Instant {
        self.kill_at
    }

    /// Returns when to call [`Self::refresh`] next: at regular intervals, and one last time before
    /// SIGTERM.
    pub(super) fn refresh_at(&self) -> Instant {
        self.refreshed_at
            .saturating_add(self.period / 10)
            .min(self.sigterm_at)
    }

    /// Returns how long a request may block while the command is running.
    pub(super) fn request_timeout(&self) -> Duration {
        let timeout = (self.period / 20).min(clock::time_until(self.kill_at));
        timeout.clamp(Duration::from_millis(1), REQUEST_TIMEOUT)
    }

    /// Fetches the current deadline from the sidecar. If that fails, the deadline is unchanged. A
    /// loss is reported through the event stream instead.
    pub(super) fn refresh(&mut self, sidecar: &SidecarClient<'_>, timeout: Duration) {
        let _ = self.try_refresh(sidecar, timeout);
        self.refreshed_at = clock::now();
    }

    fn try_refresh(
        &mut self,
        sidecar: &SidecarClient<'_>,
        timeout: Duration,
    ) -> Result<(), CliError> {
        let sent_at = clock::now();
        let state: LeaseState<'_> = sidecar.get(&self.path(), timeout)?;
        let times = LeaseTimes {
            ttl_ms: state.ttl_ms,
            expires_in_ms: state.expiry.expires_in_ms,
            held_for_ms: state.held_for_ms,
        };
        self.extend(times, sent_at);
        self.refreshed_at = clock::now();
        Ok(())
    }

    /// Starts following a lease that another process holds. Returns a stream that reports its loss.
    pub(super) fn watch<'a>(
        &mut self,
        sidecar: &'a SidecarClient<'a>,
    ) -> Result<EventStream<'a>, CliError> {
        let timeout = self.period.clamp(REQUEST_TIMEOUT, RESPONSE_TIMEOUT);
        let stream = EventStream::watch(sidecar, &format!("{}/events", self.path()), timeout)?;
        self.try_refresh(sidecar, timeout)?;
        Ok(stream)
    }

    /// Fails unless the lease is known to have been valid until now.
    pub(super) fn confirm(&mut self, sidecar: &SidecarClient<'_>) -> Result<(), CliError> {
        let now = clock::now();
        let response = self.try_refresh(sidecar, REQUEST_TIMEOUT);
        self.check_valid_at(now, response)
    }

    /// Returns whether the sidecar responds to a request about the lease within
    /// [`Self::request_timeout`].
    pub(super) fn is_sidecar_responding(&self, sidecar: &SidecarClient<'_>) -> bool {
        let response = sidecar.get(&self.path(), self.request_timeout());
        matches!(response, Ok(IgnoredAny) | Err(CliError::Lost(_)))
    }

    /// Moves the deadline into the past, because another owner may already hold the key.
    pub(super) fn expire(&mut self) {
        self.deadline = Instant::default();
        self.sigterm_at = Instant::default();
        self.kill_at = Instant::default();
    }

    /// Releases the lease after the command has exited. Fails unless the lease is known to have
    /// been valid until then.
    pub(super) fn release(&self, sidecar: &SidecarClient<'_>) -> Result<(), CliError> {
        let now = clock::now();
        let response = sidecar.delete::<IgnoredAny>(&self.path(), REQUEST_TIMEOUT);
        self.check_valid_at(now, response.map(drop))
    }

    /// Interprets the response to a request that was sent at `sent_at`. Without one, the deadline
    /// decides.
    fn check_valid_at(
        &self,
        sent_at: Instant,
        response: Result<(), CliError>,
    ) -> Result<(), CliError> {
        match response {
            Ok(()) => Ok(()),
            Err(lost @ CliError::Lost(_)) => Err(lost),
            Err(_) if sent_at < self.deadline => Ok(()),
            Err(error) => Err(CliError::Lost(error.to_string())),
        }
    }

    /// Releases a lease whose command was ended because the deadline was near, so that the sidecar
    /// records a loss. Returns the cause, which only the sidecar knows.
    pub(super) fn give_up(&self, sidecar: &SidecarClient<'_>) -> String {
        let path = format!("{}?gaveUp=true", self.path());
        match sidecar.delete::<IgnoredAny>(&path, REQUEST_TIMEOUT) {
            Err(CliError::Lost(cause)) => cause,
            _ => "the sidecar did not respond before the lease's deadline".into(),
        }
    }

    /// Releases the lease, and marks the run as done. Retries until the outcome is known or the
    /// deadline has passed.
    pub(super) fn release_and_mark_done(
        &self,
        sidecar: &SidecarClient<'_>,
    ) -> Result<(), CliError> {
        let path = format!("{}?done=true", self.path());
        loop {
            match sidecar.delete::<IgnoredAny>(&path, REQUEST_TIMEOUT) {
                Ok(_) => return Ok(()),
                Err(
                    CliError::Unavailable(_)
                    | CliError::Misconfigured(_)
                    | CliError::Recovering { .. },
                ) if clock::now() < self.deadline => {
                    thread::sleep(POLL_INTERVAL);
                }
                Err(error) => return Err(CliError::NotMarked(error.to_string())),
            }
        }
    }

    fn path(&self) -> String {
        format!("/v1/leases/{}", self.id)
    }
}
