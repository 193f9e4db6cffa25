//! `pawl status --backend` writes nothing, but must notice a server that refuses all writes.

use std::time::Duration;

use pawl_e2e::server::{redis::RedisServer, redis_cluster::RedisClusterSet};
use pawl_fixtures::cli::EXIT_UNAVAILABLE;

use super::{
    fixture::{start_replica, start_server},
    on_call::{count_writes, create_reader},
};
use crate::scenarios::on_call::Terminal;

/// A setting, a value with which a server refuses writes, and the reason that reports it.
const REFUSALS: [(&str, &str, &str); 2] = [
    ("maxmemory", "1", "BackendFull"),
    ("min-replicas-to-write", "2", "ReplicasUnconfirmed"),
];

fn configure(server: &RedisServer, setting: &str, value: &str) {
    server.run::<()>(&["CONFIG", "SET", setting, value]);
}

fn assert_grants(terminal: &Terminal, output: &str) {
    terminal.pawl("status").assert_exit_with(0, output);
}

fn assert_refuses(terminal: &Terminal, reason: &str) {
    let mut status = terminal.pawl("status");
    status.assert_exit_with(EXIT_UNAVAILABLE, &format!("error ({reason})"));
}

#[test]
fn a_login_that_only_reads_sees_the_refusal() {
    let server = start_server(&[]);
    create_reader(&server);
    let terminal = Terminal::new(format!("redis://oncall:secret@{}", server.address()));

    for (setting, value, reason) in REFUSALS {
        configure(&server, setting, value);
        assert_refuses(&terminal, reason);
        configure(&server, setting, "0");
        assert_grants(&terminal, "grants locks: yes");
    }
}

/// `INFO` shows how many replicas the server has, but not how many it requires.
#[tokio::test]
async fn limits_count_only_once_they_are_reached() {
    let server = start_server(&["maxmemory 1gb", "min-replicas-to-write 1"]);
    let _replica = start_replica(&server, server.port()).await;
    let terminal = Terminal::new(server.url());
    let writes = count_writes(&server);

    assert_grants(&terminal, "grants locks: yes");
    configure(&server, "min-replicas-to-write", "2");
    assert_refuses(&terminal, "ReplicasUnconfirmed");
    assert_eq!(count_writes(&server), writes);
}

#[test]
fn each_primary_of_a_cluster_counts() {
    let cluster = RedisClusterSet::start(Duration::from_hours(1));
    let terminal = Terminal::new(format!("cluster:{}", cluster.addresses().join(",")));

    for (primary, (setting, value, reason)) in cluster.primaries().iter().zip(REFUSALS) {
        configure(primary, setting, value);
        assert_refuses(&terminal, reason);
        configure(primary, setting, "0");
    }
    assert_grants(&terminal, "grants locks: yes");
}

#[test]
fn redlock_grants_while_a_majority_accepts_writes() {
    let nodes = [(); 3].map(|()| start_server(&[]));
    let urls = nodes.each_ref().map(RedisServer::url);
    let terminal = Terminal::new(format!("redlock:{}", urls.join(",")))
        .with("PAWL_SET", "backend.redlock.nodeTimeout=2s");

    for (setting, value, reason) in REFUSALS {
        configure(&nodes[0], setting, value);
        assert_grants(&terminal, &format!("warning ({reason})"));
        configure(&nodes[1], setting, value);
        assert_refuses(&terminal, reason);

        for node in &nodes {
            configure(node, setting, "0");
        }
    }
}
