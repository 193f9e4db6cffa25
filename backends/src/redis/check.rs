//! The health check of one Redis server.

use std::{sync::Arc, time::Duration};

use pawl_lock::{BackendError, backend::Finding};

use super::{RedisBackend, connection::ServerAddress, health};
use crate::participant::not_checked;

impl RedisBackend {
    /// Implements [`pawl_lock::Backend::check`].
    pub(super) async fn check_health(&self) -> Result<Vec<Finding>, BackendError> {
        let checked = async {
            let mut findings = self.check_server().await?;
            findings.extend(self.check_permissions().await?);
            Ok::<_, BackendError>(findings)
        };
        let checked = checked.await;

        // The check may have failed because its server is a former primary.
        let address_finding = self.check_address().await;

        let mut findings = checked?;
        findings.extend(address_finding);
        if let ServerAddress::SentinelPrimary(sentinels) = &self.manager.endpoint().address {
            findings.extend(sentinels.findings(&self.config));
        }
        Ok(findings)
    }

    /// Reads the server's settings again, and returns findings for the unsafe ones.
    pub(super) async fn check_server(&self) -> Result<Vec<Finding>, BackendError> {
        let connection = self.manager.connection().await?;
        connection.refresh_server_info().await?;
        let server = connection.server_info();

        if let Some(grant_manager) = &self.grant_manager {
            let grant_connection = grant_manager.connection().await?;
            grant_connection.set_server_info(Arc::clone(&server));
            // This only saves its next acquire a check.
            drop(self.recovery.check(&grant_connection, Duration::ZERO).await);
        }

        let mut findings = health::server_findings(&server, &self.config);
        findings.extend(health::refusal_finding(&connection).await);
        findings.extend(self.recovery.finding(&connection).await?);
        Ok(findings)
    }

    /// Checks that the server accepts every command that locks need. Returns findings if hints are
    /// forbidden or the server's clock is implausible.
    pub(super) async fn check_permissions(&self) -> Result<Vec<Finding>, BackendError> {
        if !self.config.participant.has_full_access() {
            return Ok(vec![not_checked(
                "whether the server accepts the sidecars' writes, whether its address leads to \
                 independent servers, and whether the sidecars use a longer ttl, which sets the \
                 pause after a loss of data",
            )]);
        }

        let connection = self.manager.connection().await?;
        let report = self.scripts.probe(&connection).await?;
        if self.confirmation.replicas > 0 {
            // Scripts cannot call `WAIT`. For no replicas, it returns at once.
            connection.call(redis::cmd("WAIT").arg(0).arg(0)).await?;
        }

        let mut findings = Vec::from_iter(health::clock_finding(report.clock_millis));
        if !(report.can_publish && connection.receives_hints()) {
            findings.push(health::hints_forbidden_finding());
        }
        Ok(findings)
    }
}
