//! The state of the schema, and what the health check reports about it.

use std::time::Duration;

use pawl_lock::{
    Instant,
    backend::{Finding, status_reasons},
};
use serde::Deserialize;

use super::{config::PostgresMode, probe::PostgresServerInfo};
use crate::participant::pause_finding;

/// The response of the SQL function `allow_ttl`, or of the query in [`super::guest`].
#[derive(Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub(super) struct SchemaState {
    /// The remaining recovery pause, in milliseconds.
    pause_ms: u64,
    /// Whether that pause has yet to begin. Only a guest's query has this.
    #[serde(default)]
    is_pause_pending: bool,
    /// The longest ttl that was used today, in milliseconds. Only a guest's query has this.
    #[serde(default)]
    pub(super) used_ttl_ms: u64,
    /// When the tables were created, in microseconds since the Unix epoch.
    pub(super) made_us: i64,
    /// Whether an administrator has declared that no crash or promotion loses a commit.
    is_lossless: bool,
    /// Whether that declaration was withdrawn, and the standbys may not know it yet.
    pub(super) has_withdrawal: bool,
    /// Whether the commit of a call has waited too long for a synchronous standby.
    is_standby_stalled: bool,
}

impl SchemaState {
    /// Returns whether grants are durable in every mode (see the SQL function `honour_lossless`).
    pub(super) const fn makes_grants_durable(&self) -> bool {
        self.is_lossless || self.has_withdrawal
    }

    pub(super) const fn is_paused(&self) -> bool {
        self.pause_ms > 0
    }

    pub(super) fn findings(
        &self,
        server: &PostgresServerInfo,
        mode: PostgresMode,
        now: Instant,
    ) -> Vec<Finding> {
        let mut findings = Vec::new();

        if self.is_paused() {
            findings.push(pause_finding(
                now.saturating_add(Duration::from_millis(self.pause_ms)),
                self.is_pause_pending,
                "postgres recovered from a crash, or was promoted or restored, and may have lost \
                 locks that have not expired yet",
            ));
        }

        let grants_wait = mode == PostgresMode::Row || self.makes_grants_durable();
        if self.is_standby_stalled || (grants_wait && server.lacks_synchronous_standby()) {
            let warning = Finding::warning(
                status_reasons::REPLICAS_UNCONFIRMED,
                "the synchronous standby is slow or unreachable, so requests that wait for it may \
                 fail: check the standbys listed in synchronous_standby_names",
            );
            findings.push(Finding {
                fails_acquires: grants_wait,
                ..warning
            });
        }

        if self.is_lossless && server.replicates_asynchronously() {
            findings.push(Finding::warning(
                status_reasons::LOSSLESS_UNSAFE,
                "the schema is declared lossless, but the server has no synchronous standby, so a \
                 failover can give a key two holders: configure one, or call set_lossless(false)",
            ));
        } else if self.is_lossless {
            findings.push(Finding::warning(
                status_reasons::LOSSLESS,
                "the schema is declared lossless, so there is no recovery pause after a failover",
            ));
        }

        findings
    }
}
