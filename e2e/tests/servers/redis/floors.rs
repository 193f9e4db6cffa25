//! Tests that unused keys leave the server, and that their tokens keep increasing all the same. The
//! tests shift the server's clock instead of waiting.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use pawl_backends::redis::RedisConfig;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, assert_extended, release_request, wait_for},
    server::{
        clock::ShiftedClock,
        redis::{RedisOptions, RedisServer},
    },
};
use pawl_lock::{
    BackendToken,
    backend::{AcquireRequest, BusyReason, ReleaseRequest},
    lease::LockMode,
};

use super::fixture::{
    FLOORS_KEY, HEAD_KEY, attempt, open_backend_at, open_without_pause, start_replica, start_server,
};

const HOUR: Duration = Duration::from_hours(1);
const MINUTES_PER_YEAR: i64 = 365 * 24 * 60;

struct ShiftedServer {
    server: RedisServer,
    clock: ShiftedClock,
    sidecar: BackendHandle,
}

impl ShiftedServer {
    fn start(options: RedisOptions) -> Self {
        let clock = ShiftedClock::new();
        let server = RedisServer::start(RedisOptions {
            environment: clock.environment(),
            ..options
        });
        let sidecar = open_without_pause(RedisConfig::new(server.url()));
        Self {
            server,
            clock,
            sidecar,
        }
    }

    /// Sets the clock's offset, deletes what has expired by then, and returns the remaining names.
    fn shift_to(&self, minutes: i64) -> Vec<String> {
        self.clock.set_offset(minutes * 60);
        // Unlike `KEYS`, `SCAN` deletes the expired keys that it finds.
        let (_cursor, names): (u64, _) = self.server.run(&["SCAN", "0", "COUNT", "1000000"]);
        names
    }
}

async fn cycle(sidecar: &BackendHandle, hold: AcquireRequest) -> BackendToken {
    let token = sidecar.acquire_until_granted(&hold).await.token;
    sidecar.expect_released(&hold, token).await;
    token
}

async fn cycle_keys(sidecar: &BackendHandle, count: usize) -> Vec<BackendToken> {
    let holds = (0..count).map(|number| attempt().with_key(&format!("order/{number}")));
    let cycles = stream::iter(holds).map(|hold| cycle(sidecar, hold));
    // With all of them in flight, a busy machine would time out and repeat every call.
    cycles.buffered(64).collect().await
}

fn server_time_ms(server: &RedisServer) -> u64 {
    let (seconds, micros): (u64, u64) = server.run(&["TIME"]);
    seconds * 1_000 + micros / 1_000
}

#[tokio::test]
async fn released_keys_are_gone_after_15_minutes_and_their_tokens_survive_any_clock() {
    const KEYS: usize = 2_000;
    let redis = ShiftedServer::start(RedisOptions::default());

    let mut earlier = Vec::new();
    for start in [0, -1, -MINUTES_PER_YEAR] {
        redis.shift_to(start);
        let tokens = cycle_keys(&redis.sidecar, KEYS).await;
        assert!(earlier.iter().zip(&tokens).all(|(old, new)| old < new));
        earlier = tokens;

        assert_eq!(redis.shift_to(start + 14).len(), KEYS + 1);
        // The last release may have been in this very millisecond.
        wait_for("the keys to expire")
            .until(async || redis.shift_to(start + 15) == [FLOORS_KEY])
            .await;
    }

    let bytes: usize = redis
        .server
        .run(&["MEMORY", "USAGE", FLOORS_KEY, "SAMPLES", "0"]);
    eprintln!("the floors take {bytes} bytes");
    assert!(bytes < 40_000, "{bytes} bytes");
}

/// No script runs after the holder and its waiter have died.
#[tokio::test]
async fn a_key_outlasts_its_hold_and_its_lock_delay_and_then_goes() {
    // An expired shared hold is stored for the longest lock delay, and the head outlasts that.
    for (mode, gone_after) in [(LockMode::Exclusive, 76), (LockMode::Shared, 86)] {
        for has_waiter in [false, true] {
            let redis = ShiftedServer::start(RedisOptions::default());
            let a = &redis.sidecar;
            let lost = a
                .expect_granted(&attempt().with_ttl(HOUR).with_mode(mode))
                .await;
            if has_waiter {
                a.expect_busy(&attempt().queued_with_ttl(Duration::from_secs(3)))
                    .await;
                a.abandon(&attempt()).await;
            }

            // These reads change nothing, so they do not prolong the head.
            redis.shift_to(59);
            assert_eq!(a.inspect(&attempt().key).await.holders.len(), 1);
            redis.shift_to(69);
            assert!(a.inspect(&attempt().key).await.lost_for.is_some());
            assert_eq!(redis.shift_to(gone_after), [FLOORS_KEY]);

            // The tombstone creates a head without a token.
            redis.shift_to(-60);
            a.abandon(&attempt()).await;
            assert!(a.expect_granted(&attempt()).await.token > lost.token);
        }
    }
}

#[tokio::test]
async fn a_renewal_and_a_min_hold_of_an_hour_keep_the_key() {
    let redis = ShiftedServer::start(RedisOptions::default());
    let a = &redis.sidecar;
    let hold = attempt();
    let token = a.expect_granted(&hold).await.token;
    assert_extended(a.renew(&hold.clone().with_ttl(HOUR), token).await);

    redis.shift_to(59);
    let release = ReleaseRequest {
        remaining_min_hold: HOUR,
        ..release_request(&hold, token)
    };
    assert!(a.backend.release(&release).await.unwrap().was_owner);

    redis.shift_to(118);
    assert_eq!(a.expect_busy(&attempt()).await.reason, BusyReason::MinHold);
    assert_eq!(redis.shift_to(135), [FLOORS_KEY]);
}

#[tokio::test]
async fn floors_survive_a_crash_and_a_failover() {
    let redis = ShiftedServer::start(RedisOptions {
        appendonly: true,
        ..RedisOptions::default()
    });
    let replica = start_replica(&redis.server, redis.server.port()).await;

    // The replica's clock is an hour behind.
    redis.shift_to(60);
    let token = cycle(&redis.sidecar, attempt()).await;
    assert_eq!(redis.shift_to(76), [FLOORS_KEY]);
    wait_for("the replica to delete the head")
        .until(async || replica.run::<Vec<String>>(&["KEYS", "*"]) == [FLOORS_KEY])
        .await;

    redis.server.kill();
    let _: String = replica.run(&["REPLICAOF", "NO", "ONE"]);
    let promoted = open_without_pause(RedisConfig::new(replica.url()));
    assert!(cycle(&promoted, attempt()).await > token);

    redis.server.restart();
    assert_eq!(redis.shift_to(0), [FLOORS_KEY]);
    assert!(cycle(&redis.sidecar, attempt()).await > token);
}

/// After a loss of data, only the clock keeps tokens increasing.
#[tokio::test]
async fn neither_a_hot_key_nor_many_new_ones_push_other_tokens_ahead_of_the_clock() {
    let server = start_server(&[]);
    let a = open_backend_at(server.url());
    let head = format!("pawl1 {} -", server_time_ms(&server) + 600_000);
    let _: String = server.run(&["SET", HEAD_KEY, &head]);
    cycle(&a, attempt()).await;

    let highest = cycle_keys(&a, 3_000).await.into_iter().max().unwrap();
    assert!(highest.millis() <= server_time_ms(&server) + 10);
    // A busy machine is too slow to outrun the clock, so also check that the keys are spread.
    assert_eq!(server.run::<usize>(&["ZCARD", FLOORS_KEY]), 256);

    // No floor covers the hot key, so it keeps its own token.
    let remaining = Duration::from_millis(server.run(&["PTTL", HEAD_KEY]));
    assert!(remaining > 24 * HOUR, "{remaining:?}");
}
