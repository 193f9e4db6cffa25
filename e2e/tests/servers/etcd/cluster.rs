//! Tests with a cluster of three members, one of which fails.

use std::time::Duration;

use pawl_e2e::{
    harness::wait_for,
    server::etcd::{EtcdServer, cluster::EtcdCluster},
    stalls::StallMeter,
};
use serde_json::json;
use tokio::time::Instant;

use super::fixture::{assert_hold_survives, attempt_with_ttl_secs, config, spawn_backend};

/// How long it may take until another member serves requests, including a leader election.
const MAX_FAILOVER_TIME: Duration = Duration::from_secs(5);

/// Each member in turn is paused, and then each is killed. This includes the leader and the member
/// that the sidecar uses. Every time another member takes over within seconds, and the hold
/// survives.
#[tokio::test(flavor = "multi_thread")]
async fn another_member_takes_over_within_seconds_and_holds_survive() {
    let cluster = tokio::task::block_in_place(|| EtcdCluster::start(3));
    let members = cluster.members();
    let mut config = config(members[0].url());
    config.endpoints = members.iter().map(EtcdServer::url).collect();
    let a = spawn_backend(config);

    let hold = attempt_with_ttl_secs(10);
    let granted = a.acquire_until_granted(&hold).await;
    let findings = a.backend.check().await.unwrap();
    assert!(
        findings
            .iter()
            .all(|finding| finding.reason != "ServerAlone")
    );

    for is_killed in [false, true] {
        for member in members {
            if is_killed {
                member.kill();
            } else {
                member.pause();
            }

            let start = Instant::now();
            let stalls = StallMeter::start();
            assert_hold_survives(&a, &hold, granted.token).await;
            let took = start.elapsed();
            eprintln!("killed: {is_killed}; another member served after {took:?}");
            assert!(took < MAX_FAILOVER_TIME + stalls.total(), "{took:?}");

            if is_killed {
                tokio::task::block_in_place(|| member.crash_and_restart());
            } else {
                member.resume();
            }
            // Let the member rejoin before the next one fails.
            wait_until_serving(member).await;
        }
    }

    a.expect_released(&hold, granted.token).await;
}

/// Waits until a member responds to a read that needs the leader.
async fn wait_until_serving(member: &EtcdServer) {
    let read = json!({"key": "YQ=="});
    wait_for("the member to serve reads")
        .every(Duration::from_millis(50))
        .until(async || {
            let (status, _) = member.try_call("kv/range", &read).await;
            status == 200
        })
        .await;
}
