//! Tests of listing keys, also while nodes are down or disagree.

use pawl_e2e::{
    harness::{LONG_TTL, wait_for},
    server::redis::RedisServer,
};
use pawl_lock::mark::MAX_OCCURRENCES;

use super::fixture::{HEAD_KEY, attempt, has_hold, open_backend_at, start_old_nodes};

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

#[tokio::test]
async fn a_page_takes_two_calls_of_each_node() {
    let nodes = start_old_nodes();
    let urls = nodes.iter().map(RedisServer::url).collect();
    let sidecar = open_backend_at(urls, LONG_TTL).await;
    sidecar.hold_keys(1_000).await;
    let before = nodes[0].call_count("evalsha");

    assert_eq!(sidecar.list_held("").await.len(), 1_000);

    // The last acquires may still have been on their way to this node.
    let calls = nodes[0].call_count("evalsha") - before;
    assert!(calls <= 50, "{calls}");
}

#[tokio::test]
async fn the_majority_decides_the_state_of_each_key() {
    let nodes = start_old_nodes();
    let urls = nodes.iter().map(RedisServer::url).collect();
    let sidecar = open_backend_at(urls, LONG_TTL).await;
    sidecar.expect_granted(&attempt(LONG_TTL)).await;
    wait_for("all nodes to have the hold")
        .until(async || nodes.iter().all(has_hold))
        .await;

    let () = nodes[0].run(&["SET", HEAD_KEY, "pawl9 something"]);
    assert!(sidecar.list_held("").await.contains_key("key/a"));

    let () = nodes[1].run(&["DEL", HEAD_KEY]);
    assert_eq!(sidecar.list_held("").await.len(), 0);
}

#[tokio::test]
async fn pages_of_full_marks_are_listed() {
    const KEYS: usize = 100;
    let nodes = start_old_nodes();
    let runs = (0..MAX_OCCURRENCES).map(|number| format!("{number:032x} 9999999999999"));
    let mark = format!("pawl1 1 1\nann\nmonday\n{}", Vec::from_iter(runs).join(" "));
    for number in 0..KEYS {
        let name = HEAD_KEY.replace("key/a", &number.to_string()) + ":d";
        for node in &nodes {
            let () = node.run(&["SET", &name, &mark]);
        }
    }
    let urls = nodes.iter().map(RedisServer::url).collect();
    let sidecar = open_backend_at(urls, LONG_TTL).await;

    assert_eq!(sidecar.list_marks("").await.len(), KEYS);
}
