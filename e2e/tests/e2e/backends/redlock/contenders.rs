//! L6: contenders split the votes of the nodes.

use std::time::Duration;

use futures::future::join_all;
use pawl_e2e::{http::Connection, server::redlock::RedisNodes, sidecar::Sidecar};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::backends::redlock::PATIENCE;

const CONTENDERS: usize = 10;
/// Longer than a contender may wait for a free key, so that a grant cannot be caused by an expiry.
const TTL: Duration = Duration::from_secs(5);
/// How long the key may be free while a contender waits.
const FREE_FOR: Duration = Duration::from_secs(3);

/// A sidecar whose nodes count, and a connection to it.
async fn contender(number: usize, nodes: &RedisNodes) -> (Sidecar, Connection) {
    let urls: Vec<_> = nodes
        .iter()
        .map(|node| json!({"url": node.url()}))
        .collect();
    let ttl = format!("{}s", TTL.as_secs());
    let spec = json!({
        "backend": {"redlock": {"nodes": urls}},
        "lease": {"ttl": ttl, "maxTtl": ttl},
        "acquire": {"order": "Any"},
    });
    let sidecar = Sidecar::start_as(&format!("contender-{number}"), &spec).await;
    let mut connection = sidecar.connect().await.unwrap();
    let start = Instant::now();
    let key = Sidecar::lock(&format!("warm/{number}"));
    while let Err(error) = connection.cycle(&key, "").await {
        assert!(start.elapsed() < PATIENCE, "{error}: {}", sidecar.log());
        sleep(Duration::from_millis(50)).await;
    }
    (sidecar, connection)
}

/// Ten sidecars request the same key at the same moment, with the default retries. The first one gets it soon, and
/// after each release another gets it without waiting for a ttl.
#[tokio::test]
async fn contenders_that_split_the_vote_are_all_served() {
    let nodes = RedisNodes::start(5);
    let contenders = join_all((0..CONTENDERS).map(|number| contender(number, &nodes))).await;
    for node in nodes.iter() {
        let _: String = node.run(&["CONFIG", "RESETSTAT"]);
    }
    let start = Instant::now();
    let served = contenders
        .into_iter()
        .map(|(sidecar, mut connection)| async move {
            let path = Sidecar::lock("contended");
            let lease = connection.acquire(&path, r#"{"wait": "30s"}"#).await;
            let lease = lease.unwrap_or_else(|error| panic!("{error}: {}", sidecar.log()));
            let granted = start.elapsed();
            let asked = Instant::now();
            connection.release(&lease.id).await.unwrap();
            // The sidecar keeps running, so that its end does not free the key.
            (granted, granted + asked.elapsed(), sidecar)
        });
    let mut served = join_all(served).await;
    served.sort_by_key(|(granted, ..)| *granted);
    let times: Vec<_> = served.iter().map(|(granted, ..)| *granted).collect();
    let calls: u64 = nodes
        .iter()
        .map(|node| node.calls("evalsha") + node.calls("eval"))
        .sum();
    eprintln!("{calls} scripts, granted after {times:?}");
    // Without contention, an acquire and a release are one script call on each node.
    let alone = u64::try_from(2 * CONTENDERS * nodes.len()).unwrap();
    assert!(calls > alone, "nobody was in another's way");
    assert!(times[0] <= FREE_FOR, "{times:?}");
    for pair in served.windows(2) {
        let free_for = pair[1].0.saturating_sub(pair[0].1);
        assert!(free_for <= FREE_FOR, "free for {free_for:?}: {times:?}");
    }
}
