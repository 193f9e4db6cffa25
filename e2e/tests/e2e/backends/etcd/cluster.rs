//! A cluster of three members, one of which fails.

use std::time::Duration;

use pawl_e2e::{
    server::etcd::{EtcdServer, cluster::EtcdCluster},
    stalls::Stalls,
};
use pawl_lock::backend::RenewResponse;
use tokio::time::{Instant, sleep, timeout};

use super::bench::{PATIENCE, Sidecar, attempt, config};

/// How long another member may take to serve, with the election of a leader.
const FAILOVER: Duration = Duration::from_secs(5);

/// Each member in turn stops answering, and then dies: the one that the sidecar uses and the leader among them. Another one
/// serves within seconds, and the hold lives.
#[tokio::test(flavor = "multi_thread")]
async fn another_member_serves_within_seconds_and_holds_live() {
    let cluster = tokio::task::block_in_place(|| EtcdCluster::start(3));
    let members = cluster.members();
    let mut config = config(members[0].url());
    config.endpoints = members.iter().map(EtcdServer::url).collect();
    let a = Sidecar::new(config);
    let hold = attempt(10);
    let granted = a.take_in_the_end(&hold).await;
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
            let (start, stalls) = (Instant::now(), Stalls::from_now());
            loop {
                match timeout(Duration::from_secs(2), a.renew(&hold, granted)).await {
                    Ok(Ok(RenewResponse::Extended { .. })) => break,
                    Ok(Ok(RenewResponse::NotOwner)) => panic!("the hold is gone"),
                    other => assert!(start.elapsed() < PATIENCE, "still: {other:?}"),
                }
                sleep(Duration::from_millis(50)).await;
            }
            let took = start.elapsed();
            eprintln!("killed: {is_killed}; another member served after {took:?}");
            assert!(took < FAILOVER + stalls.sum(), "{took:?}");
            if is_killed {
                tokio::task::block_in_place(|| member.crash_and_restart());
            } else {
                member.resume();
            }
            // The cluster has all members again before the next one fails.
            until_it_serves(member).await;
        }
    }
    a.let_go(&hold, granted).await;
}

/// Waits until a member answers a read that needs the leader.
async fn until_it_serves(member: &EtcdServer) {
    let start = Instant::now();
    let read = serde_json::json!({"key": "YQ=="});
    loop {
        let answer = timeout(PATIENCE, member.try_call("kv/range", &read)).await;
        if answer.is_ok_and(|(status, _)| status == 200) {
            return;
        }
        assert!(start.elapsed() < PATIENCE, "it does not serve");
        sleep(Duration::from_millis(50)).await;
    }
}
