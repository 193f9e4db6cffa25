//! The unsafe settings that a server shows to its clients.

use pawl_crds::conditions::reasons;
use pawl_lock::{BackendError, backend::Finding};

use super::{
    ZookeeperStore,
    wire::{Op, Reply},
};

/// Where the servers of an ensemble list themselves. A standalone server leaves it empty.
const MEMBERS: &str = "/zookeeper/config";

/// Asks the leader for an answer, and returns what is unsafe.
pub(super) async fn findings(store: &ZookeeperStore) -> Result<Vec<Finding>, BackendError> {
    let link = store.link.connection().await?;
    let ops = vec![
        Op::Sync(MEMBERS.to_owned()),
        Op::GetData(MEMBERS.to_owned()),
    ];
    let replies = store.call(&link, ops).await?;
    let mut findings = Vec::new();
    // A server that hides the list has no such finding.
    if let Some(Ok(Reply::Data(members, _))) = replies.get(1)
        && is_alone(members)
    {
        findings.push(Finding {
            reason: reasons::SERVER_ALONE,
            is_fatal: false,
            message: format!(
                "the ZooKeeper server {} has no other servers: locks cannot be acquired or renewed while it is down, and are lost \
                 with its disk; use an ensemble of three or more",
                link.connection.server
            ),
        });
    }

    let ensemble = store.link.dial();
    if ensemble.server_clock.is_correcting() {
        ensemble.measure_clock(&link).await?;
    }
    findings.extend(ensemble.server_clock.finding());
    Ok(findings)
}

fn is_alone(members: &[u8]) -> bool {
    let members = String::from_utf8_lossy(members);
    let votes = members
        .lines()
        .filter(|line| line.starts_with("server.") && !line.contains(":observer"));
    votes.count() < 2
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
