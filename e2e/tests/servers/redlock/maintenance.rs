//! The rows of `docs/backends/redlock.md` for Redlock.

use std::time::Duration;

use tokio::time::sleep;

use super::fixture::{default_spec, start_old_nodes};
use crate::{
    redis::maintenance::{assert_unnoticed, back_up_and_rotate_password, restart},
    scenarios::maintenance::{Maintenance, MaintenanceReport},
};

/// The documented pause between two restarts: the default `maxTtl` and 5 s.
const RESTART_PAUSE: Duration = Duration::from_secs(65);

#[tokio::test]
async fn backup_and_password() {
    let nodes = start_old_nodes();
    back_up_and_rotate_password("redlock", default_spec(&nodes), &nodes).await;
}

#[tokio::test]
async fn replaced_node() {
    let nodes = start_old_nodes();
    let scenario = Maintenance::start(&default_spec(&nodes)).await;

    nodes[0].kill();
    scenario.settle().await;
    nodes[0].restart();

    assert_unnoticed(&scenario.finish("redlock: replace a node").await);
}

/// Restarts each node without its data, with `pause` between two nodes.
async fn restart_all(pause: Duration) -> MaintenanceReport {
    let nodes = start_old_nodes();
    let scenario = Maintenance::start(&default_spec(&nodes)).await;

    restart(&nodes[0], "NOSAVE").await;
    for node in &nodes[1..] {
        sleep(pause).await;
        restart(node, "NOSAVE").await;
    }

    let action = format!("redlock: rolling restart, {pause:?} apart");
    scenario.finish(&action).await
}

#[tokio::test]
#[ignore = "waits twice for maxTtl"]
async fn rolling_restart() {
    assert_unnoticed(&restart_all(RESTART_PAUSE).await);
}

/// Grants pause until the second node counts again, but the leader stays.
#[tokio::test]
#[ignore = "waits for maxTtl"]
async fn fast_rolling_restart() {
    let report = restart_all(Duration::from_secs(10)).await;
    report.assert_harmless();
    report.assert_gaps_within(RESTART_PAUSE + Duration::from_secs(5));
}
