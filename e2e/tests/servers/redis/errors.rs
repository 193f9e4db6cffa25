//! Tests that no error of the server leads to a grant.

use std::{sync::Arc, time::Duration};

use pawl_backends::redis::RedisConfig;
use pawl_e2e::{
    harness::{BackendHandle, wait_for},
    server::redis::{RedisOptions, RedisServer},
};
use pawl_lock::backend::{CallOutcome, ErrorCategory};

use super::fixture::{attempt, open_backend, open_backend_at, start_server};

async fn assert_unavailable(sidecar: &BackendHandle, expected: &str) {
    let error = sidecar.expect_error(&attempt()).await;
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Unavailable, CallOutcome::NotApplied),
        "{error}"
    );
    assert!(error.to_string().contains(expected), "{error}");
}

/// Opens a standalone backend on a node of a Cluster. `INFO` is disabled on the node, so only
/// errors reveal the Cluster to the backend.
fn open_on_cluster_node(node: &RedisServer) -> BackendHandle {
    let _: String = node.run(&["ACL", "SETUSER", "default", "-info"]);
    let mut config = RedisConfig::new(node.url());
    config.allow_eviction = true;
    config.recovery_pause = false;
    open_backend(config)
}

#[tokio::test]
async fn a_replica_grants_nothing() {
    let primary = start_server(&[]);
    let replica = RedisServer::start(RedisOptions {
        replica_of: Some(primary.port()),
        ..RedisOptions::default()
    });
    assert_unavailable(&open_backend_at(replica.url()), "replica").await;
}

#[tokio::test]
async fn a_server_with_too_few_replicas_grants_nothing() {
    let server = start_server(&["min-replicas-to-write 1"]);
    assert_unavailable(&open_backend_at(server.url()), "min-replicas-to-write").await;
}

#[tokio::test]
async fn a_cluster_without_slots_grants_nothing() {
    let node = start_server(&["cluster-enabled yes"]);
    assert_unavailable(&open_on_cluster_node(&node), "Cluster").await;
}

/// A lock and its scope's floors are in different hash slots, so even the node that has all slots
/// refuses a standalone backend. The error explains why.
#[tokio::test]
async fn a_node_of_a_cluster_is_reported() {
    let nodes = [
        start_server(&["cluster-enabled yes"]),
        start_server(&["cluster-enabled yes"]),
    ];
    let _: String = nodes[0].run(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    let _: String = nodes[1].run(&["CLUSTER", "MEET", "127.0.0.1", &nodes[0].port().to_string()]);
    wait_for("the nodes to meet")
        .every(Duration::from_millis(50))
        .until(async || {
            let info: String = nodes[1].run(&["CLUSTER", "INFO"]);
            info.contains("cluster_state:ok")
        })
        .await;

    for node in &nodes {
        assert_unavailable(&open_on_cluster_node(node), "is a Redis Cluster node").await;
    }
}

/// Runs a command that blocks the server, and awaits `meanwhile` concurrently.
async fn while_blocked_by<T>(
    server: &Arc<RedisServer>,
    command: &'static [&'static str],
    meanwhile: impl Future<Output = T>,
) -> T {
    let server = Arc::clone(server);
    let blocker = tokio::task::spawn_blocking(move || {
        // The command may be killed and return an error.
        server.try_run::<redis::Value>(command).ok();
    });

    let output = meanwhile.await;
    blocker.await.unwrap();
    output
}

/// Repeats an acquire until it fails with an error that contains `expected`. Every error must be
/// `Unavailable` and not applied.
async fn wait_for_error(sidecar: &BackendHandle, expected: &str) {
    wait_for(&format!("an error with {expected:?}"))
        .within(Duration::from_secs(5))
        .until_ok(async || {
            let error = match sidecar.backend.acquire(&attempt()).await {
                Ok(response) => return Err(format!("{response:?}")),
                Err(error) => error,
            };
            assert_eq!(
                (error.category(), error.outcome()),
                (ErrorCategory::Unavailable, CallOutcome::NotApplied),
                "{error}"
            );

            let message = error.to_string();
            if message.contains(expected) {
                Ok(())
            } else {
                Err(message)
            }
        })
        .await;
}

#[tokio::test]
async fn a_loading_server_grants_nothing_until_it_has_loaded() {
    let server = Arc::new(start_server(&[
        "loading-process-events-interval-bytes 1024",
        "key-load-delay 200",
    ]));
    let a = open_backend_at(server.url());
    let hold = attempt();
    let granted = a.expect_granted(&hold).await;

    let _: String = server.run(&["DEBUG", "POPULATE", "10000", "filler", "100"]);
    while_blocked_by(&server, &["DEBUG", "RELOAD"], async {
        wait_for_error(&a, "loading its data").await;
        // A new connection gets the same error.
        wait_for_error(&open_backend_at(server.url()), "loading its data").await;
    })
    .await;

    a.expect_released(&hold, granted.token).await;
    a.expect_granted(&attempt()).await;
}

#[tokio::test]
async fn a_busy_server_grants_nothing_until_its_script_is_killed() {
    let server = Arc::new(start_server(&["busy-reply-threshold 10"]));
    let a = open_backend_at(server.url());
    let hold = attempt();
    let granted = a.expect_granted(&hold).await;

    while_blocked_by(&server, &["EVAL", "while true do end", "0"], async {
        wait_for_error(&a, "busy").await;
        wait_for_error(&open_backend_at(server.url()), "busy").await;
        let _: String = server.run(&["SCRIPT", "KILL"]);
    })
    .await;

    a.expect_released(&hold, granted.token).await;
    a.acquire_until_granted(&attempt()).await;
}
