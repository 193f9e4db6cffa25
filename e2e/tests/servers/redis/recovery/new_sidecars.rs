//! Tests of what a sidecar can tell from the server alone, like that of each `pawl run --backend`.

use pawl_backends::redis::RedisConfig;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, LONG_TTL, ttl},
    server::{
        clock::ShiftedClock,
        free_port,
        redis::{RedisOptions, RedisServer},
    },
};
use tokio::time::Instant;

use super::{POLICY_TTL, crash, expect_long_pause, expect_pause, flush, short_attempt};
use crate::redis::fixture::{
    RECOVERY_KEY, attempt, open_backend, open_backend_at, start_replica, start_server,
};

const WEEK_SECONDS: i64 = 7 * 24 * 3_600;

fn new_sidecar(server: &RedisServer) -> BackendHandle {
    open_backend_at(server.url())
}

fn start_with_clock(options: RedisOptions) -> (RedisServer, ShiftedClock) {
    let clock = ShiftedClock::new();
    let server = RedisServer::start(RedisOptions {
        environment: clock.environment(),
        ..options
    });
    (server, clock)
}

/// Makes a server the replica of a dead primary, and promotes it.
fn promote(server: &RedisServer) {
    server.run::<()>(&["REPLICAOF", "127.0.0.1", &free_port().to_string()]);
    server.run::<()>(&["REPLICAOF", "NO", "ONE"]);
}

#[tokio::test]
async fn a_weekly_job_finds_a_pause_only_once() {
    for lose_data in [promote, flush] {
        let (server, clock) = start_with_clock(RedisOptions::default());
        lose_data(&server);
        expect_pause(&new_sidecar(&server)).await;

        // An older sidecar gives the record an expiry.
        server.run::<()>(&["EXPIRE", RECOVERY_KEY, "86400"]);
        expect_pause(&new_sidecar(&server)).await;

        for week in 1..=2 {
            clock.set_offset(week * WEEK_SECONDS);
            new_sidecar(&server).expect_granted(&short_attempt()).await;
        }
    }
}

#[tokio::test]
async fn every_kind_of_flush_starts_a_pause() {
    for command in [
        &["FLUSHALL"][..],
        &["FLUSHDB", "ASYNC"],
        &["SWAPDB", "0", "1"],
    ] {
        let server = start_server(&[]);
        new_sidecar(&server).expect_granted(&short_attempt()).await;

        server.run::<()>(command);

        let pause = expect_pause(&new_sidecar(&server)).await;
        assert!(pause > POLICY_TTL / 2, "{command:?}: {pause:?}");
    }
}

/// Policies with the same prefix may differ in their ttl.
#[tokio::test]
async fn a_policy_with_a_longer_ttl_extends_only_a_pause_that_goes_on() {
    for lose_data in [promote, flush] {
        let [(paused, _paused_clock), (resumed, clock)] =
            [(); 2].map(|()| start_with_clock(RedisOptions::default()));
        let open_with_long_ttl = |server: &RedisServer| {
            open_backend(RedisConfig {
                ttl: ttl(LONG_TTL),
                ..RedisConfig::new(server.url())
            })
        };
        let lost_at = Instant::now();
        for server in [&resumed, &paused] {
            lose_data(server);
            expect_pause(&new_sidecar(server)).await;
        }

        expect_long_pause(&open_with_long_ttl(&paused), lost_at).await;
        clock.set_offset(15);
        open_with_long_ttl(&resumed)
            .expect_granted(&attempt())
            .await;
    }
}

#[tokio::test]
async fn a_flush_that_was_refused_or_spared_the_record_causes_no_pause() {
    let server = start_server(&[]);
    server.run::<()>(&["ACL", "SETUSER", "default", "-flushall"]);
    server.try_run::<()>(&["FLUSHALL"]).unwrap_err();
    new_sidecar(&server).expect_granted(&attempt()).await;

    server.run::<()>(&["EVAL", "redis.call('SELECT', 1) redis.call('FLUSHDB')", "0"]);
    new_sidecar(&server).expect_granted(&short_attempt()).await;
}

#[tokio::test]
async fn a_server_that_withholds_its_counters_counts_as_not_flushed() {
    let server = start_server(&[]);
    flush(&server);
    server.run::<()>(&["ACL", "SETUSER", "default", "-info", "+info|server"]);

    let sidecar = open_backend(RedisConfig {
        allow_eviction: true,
        ..RedisConfig::new(server.url())
    });

    sidecar.expect_granted(&attempt()).await;
}

/// A replica has no backlog until it has reached its primary. If it is promoted then, it forgets
/// that as soon as it gets a replica of its own.
#[tokio::test]
async fn a_promotion_that_has_left_no_trace_starts_a_pause() {
    let [primary, successor] = [(); 2].map(|()| start_server(&[]));
    let requested_at = Instant::now();
    new_sidecar(&primary).expect_granted(&attempt()).await;
    let record: String = primary.run(&["GET", RECOVERY_KEY]);
    successor.run::<()>(&["SET", RECOVERY_KEY, &record]);

    promote(&successor);
    let _replica = start_replica(&successor, successor.port()).await;
    let info: String = successor.run(&["INFO", "replication"]);
    assert!(info.contains("master_replid2:00000000"), "{info}");

    expect_long_pause(&new_sidecar(&successor), requested_at).await;
}

#[tokio::test]
async fn the_first_use_of_a_primary_with_a_replica_has_no_pause() {
    let server = start_server(&[]);
    let _replica = start_replica(&server, server.port()).await;

    new_sidecar(&server).expect_granted(&attempt()).await;
}

#[tokio::test]
async fn a_lone_server_that_restarted_long_ago_has_no_pause() {
    for appendonly in [true, false] {
        let (server, clock) = start_with_clock(RedisOptions {
            appendonly,
            ..RedisOptions::default()
        });
        server.run::<()>(&["FLUSHDB"]);
        new_sidecar(&server).backend.check().await.unwrap();
        server.run::<()>(&["SAVE"]);

        crash(&server);
        clock.set_offset(600);

        let hold = attempt().with_key("free");
        new_sidecar(&server).expect_granted(&hold).await;
    }
}
