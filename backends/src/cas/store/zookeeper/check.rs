//! The health check, which reports the problems that a client can see in an ensemble.

use pawl_crds::conditions::reasons;
use pawl_lock::{BackendError, backend::Finding};

use super::{
    ZookeeperStore,
    wire::{Op, Reply},
};

/// The node that lists the members of the ensemble. It is empty on a standalone server.
const MEMBERS: &str = "/zookeeper/config";

/// Verifies with a `sync` that the leader is reachable, and checks for a single voting member and
/// clock skew.
pub(super) async fn findings(store: &ZookeeperStore) -> Result<Vec<Finding>, BackendError> {
    let session = store.link.connection().await?;
    let ops = vec![
        Op::Sync(MEMBERS.to_owned()),
        Op::GetData(MEMBERS.to_owned()),
    ];
    let replies = store.call(&session, ops).await?;

    let mut findings = Vec::new();
    // If the server denies access to the member list, the check is skipped.
    if let Some(Ok(Reply::Data(members, _))) = replies.get(1)
        && is_alone(members)
    {
        findings.push(Finding {
            reason: reasons::SERVER_ALONE,
            is_fatal: false,
            message: format!(
                "the ZooKeeper server {} has no other servers: locks cannot be acquired or renewed while it is down, and are lost \
                 with its disk; use an ensemble of three or more",
                session.connection.server
            ),
        });
    }

    let dialer = store.link.dial();
    if dialer.server_clock.is_correcting() {
        dialer.measure_clock(&session).await?;
    }
    findings.extend(dialer.server_clock.finding());
    Ok(findings)
}

/// Returns whether the member list has fewer than two voting servers.
fn is_alone(members: &[u8]) -> bool {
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
    fn a_server_with_others_is_not_alone() {
        let member = "server.1=a:2888:3888:participant;0.0.0.0:2181\n";
        let observer = "server.2=b:2888:3888:observer\nversion=0";

        assert!(is_alone(b""));
        assert!(is_alone(format!("{member}{observer}").as_bytes()));
        assert!(!is_alone(format!("{member}{member}version=0").as_bytes()));
    }
}
