//! Tests of when the row of an unused key is deleted, and of the floor that then covers its token.

use std::{cell::Cell, time::Duration};

use futures::{StreamExt as _, stream};
use pawl_backends::postgres::{PostgresMode, SchemaName, schema_sql};
use pawl_e2e::{
    harness::{AcquireRequestExt as _, LONG_TTL, acquire_request, release_request, ttl, wait_for},
    server::{
        clock::ShiftedClock,
        postgres::{PostgresOptions, PostgresServer},
    },
};
use pawl_lock::{backend::ReleaseRequest, lease::LockMode};
use tokio::time::Instant;

use super::fixture::{
    AGE_FREE_KEYS, TRY_LOCK, acquire_sql, config_at, finding, open_backend, run_during_transaction,
    spawn_backend_at, start_server_with_schema,
};

const HOUR: Duration = Duration::from_hours(1);
const MINUTES_PER_DAY: i64 = 24 * 60;

/// A server with Pawl's schema, whose clock the test sets.
struct ShiftedServer {
    server: PostgresServer,
    clock: ShiftedClock,
}

impl ShiftedServer {
    fn start() -> Self {
        let clock = ShiftedClock::new();
        let server = PostgresServer::start(PostgresOptions {
            environment: clock.environment(),
            // No step of the clock may start background work that flushes the WAL.
            settings: vec![
                ("autovacuum", "off".to_owned()),
                ("checkpoint_timeout", "1d".to_owned()),
                ("bgwriter_lru_maxpages", "0".to_owned()),
            ],
            ..PostgresOptions::default()
        });
        server.sql(&schema_sql(&SchemaName::default()));
        Self { server, clock }
    }

    fn set_minute(&self, minute: i64) {
        self.clock.set_offset(minute * 60);
    }

    /// Purges at this minute, and returns the keys that remain.
    fn purge_at(&self, minute: i64) -> Vec<String> {
        self.set_minute(minute);
        self.server.sql(
            "SET synchronous_commit = off; SELECT FROM pawl.purge(100) OFFSET 1; \
             SELECT key FROM pawl.locks ORDER BY key",
        )
    }

    /// Acquires and releases the key `k`, and returns its token.
    fn use_key(&self) -> u64 {
        let rows = self.server.sql(&format!(
            "SET synchronous_commit = off; {} SELECT token FROM pawl.locks \
             WHERE pawl.release_lock(scope, key, hold, token) = 'true'",
            acquire_sql("k", 1, TRY_LOCK)
        ));
        assert_eq!(rows[0], "granted");
        rows[1].parse().unwrap()
    }

    /// Starts the next epoch without its recovery pause.
    fn recover(&self) {
        self.server.sql(
            "SELECT pawl.enter_epoch(0); \
             UPDATE pawl.epochs SET paused_until = 'epoch', replaced_at = '-infinity'",
        );
    }
}

#[tokio::test]
async fn a_key_is_deleted_15_minutes_after_its_last_use() {
    let shifted = ShiftedServer::start();
    let sidecar = open_backend(config_at(&shifted.server.url(), PostgresMode::Row));
    let request = |key| acquire_request(key).with_ttl(HOUR);

    sidecar.expect_granted(&request("held")).await;
    sidecar
        .expect_granted(&request("shared").with_mode(LockMode::Shared))
        .await;
    sidecar.abandon(&request("abandoned")).await;
    for (hold, remaining_min_hold) in [
        (request("min-hold"), HOUR),
        (request("released"), Duration::ZERO),
        (request("read").with_mode(LockMode::Shared), Duration::ZERO),
        (request("wanted"), Duration::ZERO),
    ] {
        let token = sidecar.expect_granted(&hold).await.token;
        if hold.key.as_str() == "wanted" {
            sidecar
                .expect_busy(&request("wanted").queued_with_ttl(HOUR))
                .await;
        }
        let release = ReleaseRequest {
            remaining_min_hold,
            ..release_request(&hold, token)
        };
        sidecar.backend.release(&release).await.unwrap();
    }

    assert_eq!(shifted.purge_at(14).len(), 7);
    for minute in [15, 30, 45, 59] {
        let in_use = ["abandoned", "held", "min-hold", "shared", "wanted"];
        assert_eq!(shifted.purge_at(minute), in_use, "{minute}");
    }
    // The holds have expired, but the longest lock delay counts from then.
    assert_eq!(shifted.purge_at(71), ["held", "min-hold", "shared"]);

    assert!(shifted.purge_at(76).is_empty());
    let rows = "SELECT count(*) FROM (SELECT FROM pawl.waiters UNION ALL SELECT FROM pawl.sharers \
                UNION ALL SELECT FROM pawl.abandoned) r";
    assert_eq!(shifted.server.select_number(rows), 0);
}

#[test]
fn tokens_of_a_deleted_key_increase_whatever_the_clock_does() {
    let shifted = ShiftedServer::start();
    let mut last = 0;

    for day in [0, -1, -30, 365, 0] {
        let minute = day * MINUTES_PER_DAY;
        shifted.set_minute(minute);
        let token = shifted.use_key();
        assert!(token > last, "day {day}: {token} after {last}");
        last = token;

        assert!(shifted.purge_at(minute + 15).is_empty(), "day {day}");
    }
}

#[test]
fn a_clock_that_is_centuries_ahead_does_not_use_up_the_tokens_of_all_keys() {
    let shifted = ShiftedServer::start();
    shifted.server.sql("SELECT pawl.raise_floor('2300-01-01')");
    assert!(pawl_lock::BackendToken::try_new(shifted.use_key()).is_ok());
}

/// The acquire starts with the old floor and a clock that is behind the key's token, and waits for
/// the row that the purge is deleting.
#[test]
fn an_acquire_that_races_with_the_purge_gets_a_larger_token() {
    let arguments = "'s', 'k', md5('')::uuid, 60000, false, 'me', 'c', 9000000000000000";
    let fast = format!("pawl.acquire_free({arguments})");
    let general = format!("pawl.acquire_any({arguments}, false, true, NULL, NULL, 0)");
    let purge = "SELECT pawl.raise_floor(now() + interval '2 days'); \
                 SELECT pawl.purge_keys(10, 'epoch', now() + interval '2 days');";

    for call in [fast, general] {
        let shifted = ShiftedServer::start();
        let last = shifted.use_key();
        shifted.set_minute(-MINUTES_PER_DAY);

        let acquire = format!(
            "SELECT FROM pawl.enter_epoch(0) OFFSET 1; \
             SELECT ({call}::json ->> 'token')::bigint > {last}"
        );
        let result = run_during_transaction(&shifted.server, purge, &acquire);
        assert_eq!(result, ["t"], "{call}");
    }
}

/// The server loses a purge and the grant after it, and comes back with a clock that is a day
/// behind. It has no row of the key either.
#[test]
fn the_floor_covers_what_a_crash_or_a_failover_loses() {
    for is_failover in [false, true] {
        let mut shifted = ShiftedServer::start();
        shifted.use_key();
        assert!(shifted.purge_at(15).is_empty());

        let standby = is_failover.then(|| shifted.server.start_lagging_standby());
        shifted.server.sql("CHECKPOINT");
        shifted.server.pause_wal_writer();
        shifted.purge_at(21);
        let lost = shifted.use_key();

        if let Some(standby) = standby {
            shifted.server = standby;
            shifted.server.promote();
        } else {
            shifted.server.kill_and_restart();
        }
        assert_eq!(shifted.server.sql("SELECT count(*) FROM pawl.locks"), ["0"]);
        shifted.set_minute(-MINUTES_PER_DAY);
        shifted.recover();

        assert!(shifted.use_key() > lost, "{is_failover}");
        // Tokens are now far ahead of the clock, and keys are still deleted in time.
        assert!(shifted.purge_at(15 - MINUTES_PER_DAY).is_empty());
    }
}

#[test]
fn tokens_increase_if_a_dump_is_restored_repeatedly() {
    let shifted = ShiftedServer::start();
    let server = &shifted.server;
    // The dump has a floor that is ahead of the clock.
    server.crash_and_restart();
    shifted.recover();
    let dump = tempfile::NamedTempFile::new().unwrap();
    let dump = dump.path().to_str().unwrap();
    server.run_client("pg_dump", "postgres", &["-Fc", "-f", dump]);

    let mut last = shifted.use_key();
    for minute in [0, 6, 12] {
        server.run_client("pg_restore", "postgres", &["--clean", dump]);
        shifted.recover();
        assert!(shifted.use_key() > last);

        shifted.purge_at(minute);
        last = shifted.use_key();
    }
}

/// A server crashes repeatedly, or loses its unlogged tables each time that it sleeps.
#[test]
fn the_guard_accepts_tokens_after_many_recoveries() {
    for minutes_between in [0, 60] {
        let shifted = ShiftedServer::start();
        let server = &shifted.server;
        server.sql(include_str!(
            "../../../../cli/src/database_guard/postgres.sql"
        ));

        let mut last = shifted.use_key();
        for recovery in 1..=40 {
            shifted.set_minute(recovery * minutes_between);
            server.sql("TRUNCATE pawl.canaries");
            shifted.recover();

            let token = shifted.use_key();
            assert!(token > last);
            last = token;
        }

        server.sql(&format!("SELECT pawl_guard('k', {last} * 1024)"));
        let now_ms = server.select_number("SELECT pawl.microseconds(now()) / 1000");
        assert!(Duration::from_millis(last - now_ms) < HOUR * 2);
    }
}

/// The tokens are already ahead of the clock, so only the skip covers the lost grants.
#[test]
fn a_second_failover_may_lose_65_000_grants_of_a_key() {
    let mut shifted = ShiftedServer::start();
    shifted.server.crash_and_restart();
    shifted.recover();

    let standby = shifted.server.start_lagging_standby();
    let lost = shifted.use_key() + 65_000;
    standby.promote();
    shifted.server = standby;
    shifted.recover();

    assert!(shifted.use_key() > lost);
}

#[tokio::test]
async fn a_purge_that_keeps_failing_is_a_finding_until_one_succeeds() {
    let server = start_server_with_schema();
    let sidecar = spawn_backend_at(&server, PostgresMode::Advisory);
    assert_eq!(finding(&sidecar, "SweepFails").await, None);

    // A higher maximum ttl starts the next purge at once.
    let max_ttl = Cell::new(HOUR / 2);
    let purge = || {
        max_ttl.update(|it| it + Duration::from_secs(1));
        sidecar.backend.set_ttls(ttl(LONG_TTL), ttl(max_ttl.get()));
    };

    server.sql("ALTER FUNCTION pawl.purge_keys RENAME TO hidden");
    purge();
    wait_for("the first failure")
        .until(async || server.log().contains("purge_keys"))
        .await;
    assert_eq!(finding(&sidecar, "SweepFails").await, None);

    let warning = wait_for("the finding")
        .until_ok(async || {
            purge();
            finding(&sidecar, "SweepFails").await.ok_or(())
        })
        .await;
    assert!(!warning.is_fatal, "{warning:?}");
    assert!(warning.message.contains("purge_keys"), "{warning:?}");
    assert!(!sidecar.backend.disconnect());

    server.sql("ALTER FUNCTION pawl.hidden RENAME TO purge_keys");
    purge();
    wait_for("the finding to end")
        .until(async || finding(&sidecar, "SweepFails").await.is_none())
        .await;
    assert!(sidecar.backend.disconnect());
}

mod alone {
    use super::*;

    #[tokio::test]
    async fn a_sidecar_deletes_keys_faster_than_it_can_create_them() {
        const KEYS: u32 = 10_000;
        let server = PostgresServer::start(PostgresOptions::default());
        let sidecar = spawn_backend_at(&server, PostgresMode::Advisory);

        let start = Instant::now();
        let use_key = async |number| {
            let hold = acquire_request(&format!("k{number}"));
            let token = sidecar.acquire_until_granted(&hold).await.token;
            sidecar.release(&hold, token).await;
        };
        stream::iter(0..KEYS)
            .map(&use_key)
            .buffer_unordered(128)
            .count()
            .await;
        let creation = start.elapsed();

        server.sql(AGE_FREE_KEYS);
        let start = Instant::now();
        // A higher maximum ttl starts the next purge at once.
        sidecar.backend.set_ttls(ttl(LONG_TTL), ttl(HOUR));
        wait_for("all keys to be deleted")
            .within(creation)
            .every(creation / 20)
            .until(async || server.select_number("SELECT count(*) FROM pawl.locks") == 0)
            .await;
        println!(
            "{KEYS} keys: created in {creation:?}, deleted in {:?}",
            start.elapsed()
        );
    }
}
