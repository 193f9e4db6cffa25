//! Runs this backend under random faults.

use std::time::Duration;

use pawl_e2e::server::{
    proxy::TcpProxy,
    redis::{RedisOptions, RedisServer},
    redlock::RedisNodes,
};
use pawl_fixtures::evidence::Evidence;
use serde_json::json;
use tokio::time::sleep;

use crate::scenarios::cron::check_job;

nemesis_test!(
    #[ignore = "runs rounds of faults for minutes"]
    redlock_keeps_its_guarantees: Redlock
);

/// Each sidecar is close to another node, so simultaneous attempts split the vote.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs a job for half a minute"]
async fn a_split_vote_on_distant_redlock_nodes_skips_no_run() {
    let _evidence = Evidence::collect("split-vote");
    let nodes = [(); 3].map(|()| RedisServer::start(RedisOptions::default()));
    let mut distant = Vec::new();
    for node in &nodes {
        let delay = Duration::from_millis(20);
        distant.push(TcpProxy::start_with_delays(node.port(), delay, delay).await);
    }

    let spec = |near: usize| {
        let mut ports: Vec<_> = distant.iter().map(TcpProxy::port).collect();
        ports[near] = nodes[near].port();

        let mut backend = RedisNodes::backend_at(ports);
        backend["redlock"]["nodeTimeout"] = "500ms".into();
        json!({ "backend": backend, "acquire": { "order": "Any" } })
    };
    let specs = (0..nodes.len()).map(spec).collect();
    check_job(specs, 5, sleep(Duration::from_secs(30))).await;
}
