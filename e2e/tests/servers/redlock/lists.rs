//! Tests of listing keys while nodes are down.

use pawl_e2e::{harness::LONG_TTL, server::redis::RedisServer};

use super::fixture::{attempt, open_backend_at, start_old_nodes};

#[tokio::test]
async fn a_list_needs_a_majority_of_the_nodes() {
    let nodes = start_old_nodes();
    let urls = nodes.iter().map(RedisServer::url).collect();
    let sidecar = open_backend_at(urls, LONG_TTL).await;
    sidecar.expect_granted(&attempt(LONG_TTL)).await;

    nodes[0].kill();
    assert!(sidecar.list_held("").await.contains_key("key/a"));

    nodes[1].kill();
    let error = sidecar.list_page("", None).await.unwrap_err();
    assert!(error.to_string().contains("no Redlock quorum"), "{error}");
}
