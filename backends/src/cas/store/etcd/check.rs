//! The health check, which reports problems with the cluster's state and configuration.

use pawl_lock::{
    BackendError,
    backend::{Finding, status_reasons},
};

use super::{
    EtcdStore,
    proto::{MemberListRequest, MemberListResponse, StatusRequest, StatusResponse},
    restore::PAUSE_CAUSE,
};
use crate::participant::{not_checked, pause_finding};

impl EtcdStore {
    /// Checks for a recovery pause, a full database, a single voting member and clock skew.
    pub(super) async fn check_cluster(&self) -> Result<Vec<Finding>, BackendError> {
        let connection = self.session().await?.connection;
        let (_, state) = self.read_scope_state(&connection).await?;

        let mut findings = Vec::new();
        if let Some(until) = self.pause_end(&state) {
            findings.push(pause_finding(
                until,
                self.is_pause_pending(&state),
                PAUSE_CAUSE,
            ));
        }
        if !self.config.participant.has_full_access() {
            findings.push(not_checked(
                "whether the cluster accepts the sidecars' writes, and whether it was restored \
                 under its old id, which only a sidecar that was connected before can tell",
            ));
        }

        // A proxy may forward only the calls that locks need, so a failure of the next two calls is
        // ignored.
        let method = "/etcdserverpb.Maintenance/Status";
        let status = self
            .connections
            .call_unary(&connection, method, StatusRequest {});
        let status: StatusResponse = status.await.unwrap_or_default();
        if status.errors.iter().any(|alarm| alarm.contains("NOSPACE")) {
            findings.push(Finding::fatal(
                status_reasons::BACKEND_FULL,
                "etcd is out of space (alarm NOSPACE), so locks cannot be acquired or renewed: \
                 compact its history, defragment its members and disarm the alarm",
            ));
        }

        let method = "/etcdserverpb.Cluster/MemberList";
        let members = self
            .connections
            .call_unary(&connection, method, MemberListRequest {});
        let members: MemberListResponse = members.await.unwrap_or_default();
        let voters = members.members.iter().filter(|member| !member.is_learner);
        if voters.count() == 1 {
            findings.push(Finding::warning(
                status_reasons::SERVER_ALONE,
                "etcd has a single member: locks cannot be acquired or renewed while it is down, \
                 and are lost if its disk fails; use at least three members",
            ));
        }

        if self.connections.dialer().server_clock.is_correcting() {
            // The estimate of the server's clock may have drifted, so measure again. If that fails,
            // the next check retries.
            drop(self.connections.measure_clock(&connection).await);
        }
        findings.extend(self.connections.dialer().server_clock.finding());

        Ok(findings)
    }
}
