//! The health check, which reports the problems that a client can see in an ensemble.

use pawl_lock::{
    BackendError,
    backend::{Finding, status_reasons},
};

use super::{
    ZookeeperStore,
    wire::{OpReply, ZookeeperOp},
};
use crate::participant::not_checked;

/// The node that lists the members of the ensemble. It is empty on a standalone server.
const MEMBERS_PATH: &str = "/zookeeper/config";

/// Verifies with a `sync` that the leader is reachable, and checks for a single voting member and
/// clock skew.
pub(super) async fn check_ensemble(store: &ZookeeperStore) -> Result<Vec<Finding>, BackendError> {
    let session = store.connections.connection().await?;
    let ops = vec![
        ZookeeperOp::Sync(MEMBERS_PATH.to_owned()),
        ZookeeperOp::GetData(MEMBERS_PATH.to_owned()),
    ];
    let replies = store.call(&session, ops).await?;

    let mut findings = Vec::new();
    // If the server denies access to the member list, the check is skipped.
    if let [_sync, Ok(OpReply::Data(members, _))] = replies.as_slice()
        && has_single_voter(members)
    {
        findings.push(Finding::warning(
            status_reasons::SERVER_ALONE,
            format!(
                "the ZooKeeper server {} is standalone: locks cannot be acquired or renewed while \
                 it is down, and are lost if its disk fails; use an ensemble of at least three \
                 servers",
                session.connection.server
            ),
        ));
    }

    let dialer = store.connections.dialer();
    if dialer.server_clock.is_correcting() {
        dialer.measure_clock(&session).await?;
    }
    findings.extend(dialer.server_clock.finding());
    if !dialer.config.participant.has_full_access() {
        findings.push(not_checked(
            "whether the ensemble accepts the sidecars' writes, and whether its clock is right",
        ));
    }
    Ok(findings)
}

/// Returns whether the member list has fewer than two voting servers.
fn has_single_voter(members: &[u8]) -> bool {
    let members = String::from_utf8_lossy(members);
    let voters = members
        .lines()
        .filter(|line| line.starts_with("server.") && !line.contains(":observer"));
    voters.count() < 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_voting_members_are_counted() {
        let member = "server.1=a:2888:3888:participant;0.0.0.0:2181\n";
        let observer = "server.2=b:2888:3888:observer\nversion=0";

        assert!(has_single_voter(b""));
        assert!(has_single_voter(format!("{member}{observer}").as_bytes()));
        assert!(!has_single_voter(
            format!("{member}{member}version=0").as_bytes()
        ));
    }
}
