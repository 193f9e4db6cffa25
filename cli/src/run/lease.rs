//! The lease and its deadline.
//!
//! The sidecar renews the lease. The wrapper asks for the time that is left, and counts it from before the request, so
//! that no delay can make the deadline too late. An event would not do, because its age is unknown.

use std::{thread, time::Duration};

use pawl_lock::Instant;
use serde::Deserialize;

use crate::{
    clock::{self, NAP},
    failure::Failure,
    sidecar::Sidecar,
};

/// The longest wait for an answer about the lease.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);

/// The data of the event `granted`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Grant {
    lease_id: String,
    policy: String,
    key: String,
    fencing_token: u64,
    ttl_ms: u64,
    expires_in_ms: u64,
    waited_ms: u64,
}

pub(super) struct Lease<'a> {
    sidecar: &'a Sidecar<'a>,
    grant: Grant,
    ttl: Duration,
    deadline: Instant,
    /// When the last call for the deadline ended.
    refreshed: Instant,
}

impl<'a> Lease<'a> {
    /// `asked` is the instant before the acquire was sent.
    pub(super) fn new(sidecar: &'a Sidecar<'a>, grant: Grant, asked: Instant) -> Self {
        let granted = asked.saturating_add(Duration::from_millis(grant.waited_ms));
        let left = Duration::from_millis(grant.expires_in_ms);
        Self {
            sidecar,
            // A grant has half of its ttl left, unless `maxHold` is shorter. The command must start in that case too.
            ttl: Duration::from_millis(grant.ttl_ms).min(left.saturating_mul(2)),
            deadline: granted.saturating_add(left),
            refreshed: granted,
            grant,
        }
    }

    /// The variables of the command.
    pub(super) fn variables(&self) -> [(&'static str, String); 4] {
        [
            ("PAWL_FENCING_TOKEN", self.grant.fencing_token.to_string()),
            ("PAWL_KEY", self.grant.key.clone()),
            ("PAWL_POLICY", self.grant.policy.clone()),
            ("PAWL_URL", self.sidecar.url.clone()),
        ]
    }

    /// When the command gets TERM. Two thirds of the ttl are left at a renewal, so the sidecar has retried for one third.
    fn term_at(&self) -> Instant {
        self.deadline.saturating_sub(self.ttl / 3)
    }

    /// Whether TERM is due, and a last refresh has not moved it.
    pub(super) fn is_ending(&self) -> bool {
        self.refreshed >= self.term_at()
    }

    /// When the command gets KILL.
    pub(super) fn kill_at(&self) -> Instant {
        self.deadline.saturating_sub(self.ttl / 10)
    }

    /// When to call [`Lease::refresh`]: regularly, and a last time before TERM.
    pub(super) fn refresh_at(&self) -> Instant {
        self.refreshed
            .saturating_add(self.ttl / 10)
            .min(self.term_at())
    }

    /// How long [`Lease::refresh`] may block the wrapper while the command runs.
    pub(super) fn patience(&self) -> Duration {
        let patience = (self.ttl / 20).min(clock::until(self.kill_at()));
        patience.clamp(Duration::from_millis(1), TIMEOUT)
    }

    /// Asks for the deadline. A failure leaves it as it is: the stream reports a loss.
    pub(super) fn refresh(&mut self, timeout: Duration) {
        let asked = clock::now();
        let answer = self.sidecar.call("GET", &self.path(), "", timeout);
        if let Some(left) = answer.ok().and_then(|state| state["expiresInMs"].as_u64()) {
            let deadline = asked.saturating_add(Duration::from_millis(left));
            self.deadline = self.deadline.max(deadline);
        }
        self.refreshed = clock::now();
    }

    /// Whether the sidecar answers a call about the lease within [`Lease::patience`].
    pub(super) fn sidecar_answers(&self) -> bool {
        let answer = self.sidecar.call("GET", &self.path(), "", self.patience());
        matches!(answer, Ok(_) | Err(Failure::Lost(_)))
    }

    /// Notes that another owner may hold the key already.
    pub(super) fn expire(&mut self) {
        self.deadline = Instant::default();
    }

    /// Releases the lease after the command has ended. Fails unless the lease is known to have lasted until then.
    pub(super) fn release(self) -> Result<(), Failure> {
        let is_in_time = clock::now() < self.deadline;
        match self.sidecar.call("DELETE", &self.path(), "", TIMEOUT) {
            Ok(_) => Ok(()),
            Err(lost @ Failure::Lost(_)) => Err(lost),
            Err(_) if is_in_time => Ok(()),
            Err(failure) => Err(Failure::Lost(failure.to_string())),
        }
    }

    /// Releases the lease and marks its run as done. Repeats the call until its outcome is known, or the deadline has passed.
    pub(super) fn mark(self) -> Result<(), Failure> {
        let path = format!("{}?done=true", self.path());
        loop {
            match self.sidecar.call("DELETE", &path, "", TIMEOUT) {
                Ok(_) => return Ok(()),
                Err(Failure::Unavailable(_)) if clock::now() < self.deadline => thread::sleep(NAP),
                Err(failure) => return Err(Failure::Unmarked(failure.to_string())),
            }
        }
    }

    fn path(&self) -> String {
        format!("/v1/leases/{}", self.grant.lease_id)
    }
}
