//! Tests with contenders that split the votes of the nodes.

use std::time::Duration;

use futures::future::join_all;
use pawl_e2e::{
    harness::wait_for, http::HttpConnection, server::redlock::RedisNodes, sidecar::SidecarProcess,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

const CONTENDERS: usize = 10;
/// The ttl is longer than [`MAX_FREE_TIME`], so that no grant can be the result of an expiry.
const TTL: Duration = Duration::from_secs(5);
/// How long the key may be free while a contender waits.
const MAX_FREE_TIME: Duration = Duration::from_secs(3);
/// How long each contender holds the key, so that a second holder would overlap with it.
const HOLD_TIME: Duration = Duration::from_millis(100);

/// Starts a sidecar, waits until its nodes count towards the quorum, and returns it with a
/// connection to it.
async fn start_contender(number: usize, nodes: &RedisNodes) -> (SidecarProcess, HttpConnection) {
    let ttl = format!("{}s", TTL.as_secs());
    let spec = json!({
        "backend": RedisNodes::backend_of(nodes),
        "lease": {"ttl": ttl, "maxTtl": ttl},
        "acquire": {"order": "Any"},
    });
    let sidecar = SidecarProcess::start_with_identity(&format!("contender-{number}"), &spec).await;
    let mut connection = sidecar.connect().await.unwrap();

    let path = SidecarProcess::lock_path(&format!("warm/{number}"));
    wait_for("the sidecar to grant a lock")
        .every(Duration::from_millis(50))
        .until_ok(async || {
            let result = connection.acquire_and_release(&path, "").await;
            result.map_err(|error| format!("{error}: {}", sidecar.log()))
        })
        .await;
    (sidecar, connection)
}

/// Ten sidecars request the same key at the same moment, with the default retries. One of them gets
/// it soon, and after each release another one gets it without waiting for a ttl.
#[tokio::test]
async fn contenders_that_split_the_vote_are_all_served() {
    let nodes = RedisNodes::start(5);
    let contenders = join_all((0..CONTENDERS).map(|number| start_contender(number, &nodes))).await;
    for node in nodes.iter() {
        let _: String = node.run(&["CONFIG", "RESETSTAT"]);
    }

    let start = Instant::now();
    let served = contenders
        .into_iter()
        .map(|(sidecar, mut connection)| async move {
            let path = SidecarProcess::lock_path("contended");
            let lease = connection.acquire(&path, r#"{"wait": "30s"}"#).await;
            let lease = lease.unwrap_or_else(|error| panic!("{error}: {}", sidecar.log()));
            let granted_after = start.elapsed();
            sleep(HOLD_TIME).await;
            connection.release(&lease.id).await.unwrap();
            let released_after = start.elapsed();
            // Keep the sidecar running, so that its exit cannot be what frees the key.
            (granted_after, released_after, sidecar)
        });
    let mut served = join_all(served).await;

    served.sort_by_key(|(granted_after, ..)| *granted_after);
    let times: Vec<_> = served
        .iter()
        .map(|(granted_after, ..)| *granted_after)
        .collect();
    let calls: u64 = nodes
        .iter()
        .map(|node| node.call_count("evalsha") + node.call_count("eval"))
        .sum();
    eprintln!("{calls} scripts, granted after {times:?}");

    // Without contention, an acquire and a release are one script call on each node.
    let uncontended_calls = u64::try_from(2 * CONTENDERS * nodes.len()).unwrap();
    assert!(calls > uncontended_calls, "there was no contention");

    assert!(times[0] <= MAX_FREE_TIME, "{times:?}");
    for pair in served.windows(2) {
        let (granted_after, released_after, _) = &pair[0];
        let (next_granted_after, ..) = &pair[1];
        assert!(
            *next_granted_after >= *granted_after + HOLD_TIME,
            "the key had two holders: {times:?}"
        );

        let free_for = next_granted_after.saturating_sub(*released_after);
        assert!(
            free_for <= MAX_FREE_TIME,
            "free for {free_for:?}: {times:?}"
        );
    }
}
