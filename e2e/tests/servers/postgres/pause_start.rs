//! Tests of when a recovery pause starts, if no sidecar is connected at the time.
//!
//! It may start before the first connection, but never before the last instant at which a lost hold
//! can have been granted.

use std::time::Duration;

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, acquire_request, ttl, wait_for},
    server::postgres::{PostgresOptions, PostgresServer},
};
use tokio::time::sleep;

use super::fixture::{as_user, config_at, open_backend};

const TTL: Duration = Duration::from_secs(2);
/// The pause after a promotion or a restore, in seconds.
const LONG_PAUSE_SECS: f64 = 47.0;
/// How long nobody connects after the event. The server has also run for this long before it.
const IDLE_TIME: Duration = Duration::from_secs(4);

/// Only the superuser can see when the WAL writer has started.
const USERS: [&str; 2] = ["postgres", "app"];

fn open_as(user: &'static str, server: &PostgresServer) -> BackendHandle {
    let mut config = as_user(config_at(&server.url(), PostgresMode::Row), user, "unused");
    config.ttl = ttl(TTL);
    config.max_ttl = ttl(TTL);
    open_backend(config)
}

/// Starts a server that has granted a lock, and has no connections.
async fn start_used_server(user: &'static str) -> PostgresServer {
    let server = PostgresServer::start(PostgresOptions::default());
    server.sql("CREATE ROLE app LOGIN; GRANT CREATE ON DATABASE postgres TO app");

    let request = acquire_request("k").with_ttl(TTL);
    open_as(user, &server).acquire_until_granted(&request).await;
    server
}

/// Returns the value of a query for one time, in seconds since 1970.
fn seconds(server: &PostgresServer, query: &str) -> f64 {
    let rows = server.sql(&format!("SELECT extract(epoch FROM ({query}))"));
    rows[0].parse().unwrap()
}

fn now(server: &PostgresServer) -> f64 {
    seconds(server, "SELECT clock_timestamp()")
}

/// Connects after [`IDLE_TIME`]. Returns when it did, and the end of the pause.
async fn connect_later(user: &'static str, server: &PostgresServer) -> (f64, f64) {
    sleep(IDLE_TIME).await;
    let connected_at = now(server);
    open_as(user, server).backend.check().await.unwrap();

    let end = seconds(server, "SELECT paused_until FROM pawl.epochs");
    (connected_at, end)
}

/// Starts a standby that has streamed a transaction, and has then been idle for [`IDLE_TIME`].
async fn start_long_running_standby(primary: &PostgresServer) -> PostgresServer {
    let standby = primary.start_streaming_standby();
    primary.sql("CREATE TABLE streamed ()");
    sleep(IDLE_TIME).await;
    standby
}

/// The server's start time survives this crash.
#[tokio::test]
async fn the_pause_after_the_crash_of_one_process_counts_from_the_recovery() {
    for user in USERS {
        let server = start_used_server(user).await;
        sleep(IDLE_TIME).await;
        let crashed_at = now(&server);
        server.kill_wal_writer();

        let (connected_at, end) = connect_later(user, &server).await;
        assert!(end >= crashed_at + TTL.as_secs_f64(), "{user}: too early");
        assert!(end < connected_at, "{user}: {} s left", end - connected_at);
    }
}

#[tokio::test]
async fn the_pause_after_a_promotion_counts_from_the_promotion() {
    for user in USERS {
        let primary = start_used_server(user).await;
        let standby = start_long_running_standby(&primary).await;

        primary.crash();
        let promoted_at = now(&standby);
        standby.promote();
        // Do not wait for the checkpoint that follows a promotion, because it is throttled.
        standby.sql("CHECKPOINT");

        let (connected_at, end) = connect_later(user, &standby).await;
        let start = end - LONG_PAUSE_SECS;
        assert!(start >= promoted_at, "{user}: too early");
        assert!(start < connected_at - 2.0, "{user}: too late");
    }
}

/// Until the checkpoint after a promotion is complete, the last one is from before the promotion.
#[tokio::test]
async fn a_checkpoint_from_before_the_promotion_does_not_start_the_pause() {
    let primary = start_used_server("app").await;
    let standby = start_long_running_standby(&primary).await;
    // Leave many pages to write, so that the throttled checkpoint takes minutes.
    primary.sql("CREATE TABLE pages AS SELECT generate_series(1, 100000)");
    wait_for("the table to reach the standby")
        .until(async || standby.sql("SELECT to_regclass('pages') IS NULL") == ["f"])
        .await;

    primary.crash();
    standby.promote();

    let (connected_at, end) = connect_later("app", &standby).await;
    let timeline = standby.sql("SELECT timeline_id FROM pg_control_checkpoint()");
    assert_eq!(timeline, ["1"], "the checkpoint was too fast for this test");
    assert!(end >= connected_at + LONG_PAUSE_SECS);
}

/// The original of a restored backup may still be in use. A backup that was taken with `-R` asks
/// for a stream, although it never gets one.
#[tokio::test]
async fn the_pause_after_a_physical_restore_counts_from_the_first_connection() {
    let original = start_used_server("postgres").await;

    for primary in ["", "host=127.0.0.1 port=1"] {
        let restored =
            original.start_backup(&[("primary_conninfo", primary)], Some("standby.signal"));
        restored.promote();
        restored.sql("CHECKPOINT");

        let (connected_at, end) = connect_later("postgres", &restored).await;
        assert!(end >= connected_at + LONG_PAUSE_SECS, "{primary:?}");
    }
}

/// This backup keeps its timeline, so only the server's start time tells it from a crash.
#[tokio::test]
async fn the_pause_after_starting_a_plain_backup_counts_from_the_first_connection() {
    let original = start_used_server("postgres").await;
    let restored = original.start_backup(&[], None);

    let (connected_at, end) = connect_later("postgres", &restored).await;
    assert!(end >= connected_at + TTL.as_secs_f64());
}

/// The crash empties the canary's table, and so hides one of the signs of the restore.
#[tokio::test]
async fn the_pause_after_a_restore_into_a_running_server_counts_from_the_first_connection() {
    for is_followed_by_crash in [false, true] {
        let server = start_used_server("postgres").await;
        server.restore_dump(Duration::ZERO);
        if is_followed_by_crash {
            server.kill_wal_writer();
        }

        let (connected_at, end) = connect_later("postgres", &server).await;
        assert!(end >= connected_at + LONG_PAUSE_SECS);
    }
}
