//! What `pawl` shows and changes with `--backend`, and `pawl status` after a restart.

use std::time::Duration;

use pawl_e2e::server::{redis::RedisServer, redis_cluster::RedisClusterSet};
use pawl_fixtures::{cli::EXIT_UNAVAILABLE, wait::wait_for};

use super::fixture::{documented_acl_rules, start_server};
use crate::scenarios::{
    on_call::{Terminal, at},
    recordings::RecordedServer as _,
};

const RECORD: &str = "pawl:{default/default|0}:r";

/// Returns how many writes the server has had, including those that were undone.
pub(crate) fn count_writes(server: &RedisServer) -> String {
    let info: String = server.run(&["INFO", "persistence"]);
    let line = info
        .lines()
        .find(|line| line.starts_with("rdb_changes_since_last_save"));
    line.unwrap().to_owned()
}

/// Creates a user with the password `secret`.
fn create_user(server: &RedisServer, name: &str, rules: &str) {
    let command = ["ACL", "SETUSER", name, "on", ">secret"].into_iter();
    let _: String = server.run(&Vec::from_iter(command.chain(rules.split(' '))));
}

/// Creates the user `oncall` as the docs describe it.
pub(crate) fn create_reader(server: &RedisServer) {
    let mut docs = include_str!("../../../../docs/backends/redis.md").lines();
    let rules = docs.find_map(|line| line.strip_prefix("ACL SETUSER oncall on >PASSWORD "));
    create_user(server, "oncall", rules.unwrap());
}

mod essential {
    use super::*;

    #[tokio::test]
    async fn a_look_writes_nothing_and_needs_only_a_login_that_reads() {
        let server = start_server(&[]);
        let terminal = Terminal::new(server.url());
        terminal
            .assert_only_a_forget_writes(async || count_writes(&server))
            .await;

        create_reader(&server);
        create_user(
            &server,
            "app",
            &format!("{} +scan", documented_acl_rules("~pawl:*")),
        );
        for user in ["oncall", "app"] {
            let url = format!("redis://{user}:secret@{}", server.address());
            Terminal::new(url).assert_sees_mark_and_hold();
        }
    }

    /// The default policy has a longer ttl than the application's.
    #[tokio::test]
    async fn a_forget_leaves_the_recovery_record_as_it_is() {
        let server = start_server(&[]);
        let terminal = Terminal::new(server.url());
        terminal.leave_mark_and_hold("2s");

        let record: String = server.run(&["GET", RECORD]);
        terminal.assert_forgets();
        assert_eq!(server.run::<String>(&["GET", RECORD]), record);
    }

    #[tokio::test]
    async fn every_command_reports_the_pause_of_a_restart() {
        let server = start_server(&[]);
        let terminal = Terminal::new(server.url());
        terminal.leave_mark_and_hold("2m");
        let _: String = server.run(&["SAVE"]);
        server.kill();
        server.restart();

        let before = server.dump().await;
        let pending = terminal.assert_reports_pause("", true);
        assert_eq!(server.dump().await, before);

        let sidecar = terminal.start_sidecar("2m");
        let running = terminal.assert_reports_pause(&at(&sidecar), false);
        terminal.assert_reports_pause("", false);
        for pause in [pending, running] {
            assert!((60..=121).contains(&pause.as_secs()), "{pause:?}");
        }

        let key = sidecar.call("GET", "/v1/locks/-/free", "").json();
        assert_eq!(key["reason"], "recovering");
        assert!(key["retryAfterMs"].as_u64() > Some(30_000), "{key}");
    }

    #[test]
    fn the_status_follows_the_server_within_a_second() {
        let server = start_server(&[]);
        let terminal = Terminal::new(server.url());
        let sidecar = terminal.start_sidecar("2s");
        let status = || terminal.later_status(&sidecar);
        status().assert_exit_with(0, &format!("server: redis at {}", server.url()));

        server.kill();
        status().assert_exit_with(EXIT_UNAVAILABLE, "grants locks: no");

        server.restart();
        sidecar.wait_for_log("the backend is not ready");
        wait_for("the pause to end").block_until(|| status().wait_for_exit().success());
        sidecar.acquire("-/k", "");
    }
}

/// A record from this policy would give the application's sidecars too short a pause.
#[tokio::test]
async fn no_command_begins_the_pause_of_a_flush() {
    let server = start_server(&[]);
    let terminal = Terminal::new(server.url());
    terminal.leave_mark_and_hold("2m");
    let _: String = server.run(&["FLUSHALL"]);

    terminal.assert_reports_pause("", true);
    assert!(server.dump().await.is_empty());

    let sidecar = terminal.start_sidecar("2m");
    assert!(terminal.assert_reports_pause(&at(&sidecar), false) > Duration::from_mins(1));
}

#[test]
fn the_log_says_how_long_a_pause_lasts() {
    let server = start_server(&[]);
    let terminal = Terminal::new(server.url());
    let sidecar = terminal.start_sidecar("2m");
    let _: String = server.run(&["FLUSHALL"]);

    terminal.assert_reports_pause(&at(&sidecar), false);
    sidecar.wait_for_log("the backend is not ready: locks resume in ");
}

#[test]
fn the_status_fails_while_too_few_replicas_could_confirm_a_grant() {
    let server = start_server(&[]);
    let terminal = Terminal::new(server.url());
    let sidecar = Terminal::new(server.url())
        .with("PAWL_SET", "backend.redis.waitReplicas=1")
        .start_sidecar("2s");

    terminal
        .pawl(&format!("status{}", at(&sidecar)))
        .assert_exit_with(EXIT_UNAVAILABLE, "error (ReplicasUnconfirmed)");
}

#[tokio::test]
async fn a_look_at_a_cluster_writes_nothing() {
    let cluster = RedisClusterSet::start(Duration::from_hours(1));
    let terminal = Terminal::new(format!("cluster:{}", cluster.addresses().join(",")));
    let writes = async || Vec::from_iter(cluster.primaries().iter().map(count_writes));

    terminal.assert_only_a_forget_writes(writes).await;
    terminal.assert_forgets();
}
