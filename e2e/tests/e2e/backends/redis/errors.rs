//! R14: no error of a server leads to a grant.

use std::{sync::Arc, time::Duration};

use pawl_backends::redis::{Redis, RedisConfig};
use pawl_e2e::server::redis::{RedisOptions, RedisServer};
use pawl_lock::{
    Backend,
    backend::{CallOutcome, ErrorCategory},
};
use tokio::time::{Instant, sleep};

use super::bench::{attempt, backend, configured, fails, release, server, take, take_in_the_end};

async fn is_unavailable(backend: &Redis, word: &str) {
    let error = fails(backend, &attempt()).await;
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Unavailable, CallOutcome::NotApplied),
        "{error}"
    );
    assert!(error.to_string().contains(word), "{error}");
}

/// A standalone backend at a cluster's node. The node hides `INFO`, so the backend learns of the cluster only from errors.
fn at_node(node: &RedisServer) -> Arc<Redis> {
    let _: String = node.run(&["ACL", "SETUSER", "default", "-info"]);
    let mut config = RedisConfig::new(node.url());
    config.allow_eviction = true;
    configured(config)
}

#[tokio::test]
async fn a_replica_takes_no_lock() {
    let primary = server(&[]);
    let replica = RedisServer::start(RedisOptions {
        replica_of: Some(primary.port()),
        ..RedisOptions::default()
    });
    is_unavailable(&backend(replica.url()), "replica").await;
}

#[tokio::test]
async fn a_server_with_too_few_replicas_takes_no_lock() {
    let server = server(&["min-replicas-to-write 1"]);
    is_unavailable(&backend(server.url()), "min-replicas-to-write").await;
}

#[tokio::test]
async fn a_cluster_without_slots_takes_no_lock() {
    let node = server(&["cluster-enabled yes"]);
    is_unavailable(&at_node(&node), "Cluster").await;
}

/// MOVED from a real node. A standalone backend does not follow it, and its error gives the reason.
#[tokio::test]
async fn a_node_that_does_not_serve_the_key_says_so() {
    let nodes = [
        server(&["cluster-enabled yes"]),
        server(&["cluster-enabled yes"]),
    ];
    let _: String = nodes[0].run(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    let _: String = nodes[1].run(&["CLUSTER", "MEET", "127.0.0.1", &nodes[0].port().to_string()]);
    let start = Instant::now();
    while !nodes[1]
        .run::<String>(&["CLUSTER", "INFO"])
        .contains("cluster_state:ok")
    {
        assert!(
            start.elapsed() < Duration::from_secs(20),
            "the nodes do not meet"
        );
        sleep(Duration::from_millis(50)).await;
    }
    is_unavailable(&at_node(&nodes[1]), "Cluster").await;
    // All data of a lock is in one slot, so its node grants it.
    take(&at_node(&nodes[0]), &attempt()).await;
}

/// ASK from a real node that is migrating the slot. The key exists on neither node, so this node redirects.
#[tokio::test]
async fn a_node_whose_slot_moves_gives_nothing() {
    let nodes = [
        server(&["cluster-enabled yes"]),
        server(&["cluster-enabled yes"]),
    ];
    let _: String = nodes[0].run(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    let _: String = nodes[1].run(&["CLUSTER", "MEET", "127.0.0.1", &nodes[0].port().to_string()]);
    let other: String = nodes[1].run(&["CLUSTER", "MYID"]);
    let slot: i64 = nodes[0].run(&["CLUSTER", "KEYSLOT", "pawl:{faults/redis|key/a}"]);
    let a = at_node(&nodes[0]);
    let start = Instant::now();
    let slot = slot.to_string();
    let is_moving = || {
        let info: String = nodes[0].run(&["CLUSTER", "INFO"]);
        let moves = ["CLUSTER", "SETSLOT", &slot, "MIGRATING", &other];
        info.contains("cluster_state:ok") && nodes[0].try_run::<String>(&moves).is_ok()
    };
    while !is_moving() {
        assert!(
            start.elapsed() < Duration::from_secs(20),
            "the nodes do not meet"
        );
        sleep(Duration::from_millis(50)).await;
    }
    let error = fails(&a, &attempt()).await;
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Unavailable, CallOutcome::NotApplied),
        "{error}"
    );
    assert!(
        error.to_string().contains("is a node of a Redis Cluster"),
        "{error}"
    );
    let _: String = nodes[0].run(&["CLUSTER", "SETSLOT", &slot, "STABLE"]);
    take(&a, &attempt()).await;
}

/// Runs a command that blocks the server, and `meanwhile` at the same time.
async fn during<T>(
    server: &Arc<RedisServer>,
    command: &'static [&'static str],
    meanwhile: impl Future<Output = T>,
) -> T {
    let runs = Arc::clone(server);
    let slow = tokio::task::spawn_blocking(move || {
        // The command may be killed and return an error.
        runs.try_run::<redis::Value>(command).ok();
    });
    let outcome = meanwhile.await;
    slow.await.unwrap();
    outcome
}

/// Repeats an acquire until its error contains the word.
async fn comes_to_say(backend: &Redis, word: &str) {
    let start = Instant::now();
    loop {
        let message = match Backend::acquire(backend, &attempt()).await {
            Err(error) => {
                assert_eq!(
                    (error.category(), error.outcome()),
                    (ErrorCategory::Unavailable, CallOutcome::NotApplied),
                    "{error}"
                );
                error.to_string()
            }
            Ok(acquired) => format!("{acquired:?}"),
        };
        if message.contains(word) {
            return;
        }
        assert!(
            start.elapsed() < Duration::from_secs(5),
            "it never says {word}: {message}"
        );
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn a_loading_server_gives_nothing_until_it_has_loaded() {
    let server = Arc::new(server(&[
        "loading-process-events-interval-bytes 1024",
        "key-load-delay 200",
    ]));
    let a = backend(server.url());
    let hold = attempt();
    let granted = take(&a, &hold).await;
    let _: String = server.run(&["DEBUG", "POPULATE", "10000", "filler", "100"]);
    during(&server, &["DEBUG", "RELOAD"], async {
        comes_to_say(&a, "loading its data").await;
        // A new connection gets the same error.
        comes_to_say(&backend(server.url()), "loading its data").await;
    })
    .await;
    assert!(a.release(&release(&hold, granted)).await.unwrap().was_owner);
    take(&a, &attempt()).await;
}

#[tokio::test]
async fn a_busy_server_gives_nothing_until_it_is_not() {
    let server = Arc::new(server(&["busy-reply-threshold 10"]));
    let a = backend(server.url());
    let hold = attempt();
    let granted = take(&a, &hold).await;
    during(&server, &["EVAL", "while true do end", "0"], async {
        comes_to_say(&a, "busy").await;
        comes_to_say(&backend(server.url()), "busy").await;
        let _: String = server.run(&["SCRIPT", "KILL"]);
    })
    .await;
    assert!(a.release(&release(&hold, granted)).await.unwrap().was_owner);
    take_in_the_end(&a, &attempt()).await;
}
