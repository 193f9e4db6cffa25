//! Tests of how Postgres is set up: poolers, roles and the schema. Unsafe or wrong settings are
//! reported, not worked around.

use futures::{StreamExt as _, stream::FuturesUnordered};
use pawl_backends::postgres::{PostgresMode, SchemaName, schema_sql};
use pawl_e2e::{
    harness::{AcquireRequestExt as _, acquire_request, key, wait_for},
    server::{
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer},
    },
};
use pawl_lock::backend::{AcquireResponse, CallOutcome, ErrorCategory};

use super::fixture::{
    AGE_FREE_KEYS, MODES, as_user, assert_locking_works, config_at, expect_acquire_error,
    grant_documented_rights, open_backend, spawn_backend_at,
};

/// In Advisory mode, the first check detects a pooler of any pool size and refuses it. Row mode
/// works through a pooler.
#[tokio::test]
async fn a_pooler_is_detected_and_only_row_mode_works_through_it() {
    let server = PostgresServer::start(PostgresOptions::default());
    for (pool_mode, size) in [("transaction", 1), ("transaction", 5), ("session", 5)] {
        let pooler = PgBouncer::start(&server, pool_mode, size);
        let sidecar = open_backend(config_at(&pooler.url(), PostgresMode::Advisory));
        let findings = sidecar
            .backend
            .check()
            .await
            .expect("the check should return a finding, not an error");
        let found = findings
            .iter()
            .any(|finding| finding.reason == "PoolerDetected" && finding.is_fatal);
        assert!(found, "{pool_mode} {size}: {findings:?}");

        let error = sidecar.expect_error(&acquire_request("k")).await;
        assert_eq!(
            (error.category(), error.outcome()),
            (ErrorCategory::Unsafe, CallOutcome::NotApplied)
        );
        assert!(error.to_string().contains("in transaction mode"), "{error}");
        drop(sidecar);

        let sidecar = open_backend(config_at(&pooler.url(), PostgresMode::Row));
        let findings = sidecar
            .backend
            .check()
            .await
            .expect("the call should succeed");
        let found = findings
            .iter()
            .find(|finding| finding.reason == "PoolerDetected");
        assert!(
            found.is_some_and(|finding| !finding.is_fatal),
            "{findings:?}"
        );
        if pool_mode == "transaction" {
            assert_locking_works(config_at(&pooler.url(), PostgresMode::Row)).await;
        }
    }

    // No advisory lock is left in sessions that the pooler shares between clients.
    let leaked = server.sql("SELECT * FROM pg_locks WHERE locktype = 'advisory'");
    assert!(leaked.is_empty(), "{leaked:?}");
}

#[tokio::test]
async fn a_wrong_password_behind_a_pooler_is_a_refused_login() {
    let server = PostgresServer::start(PostgresOptions::default());
    for auth_type in ["md5", "scram-sha-256"] {
        let pooler = PgBouncer::start_with_login(&server, auth_type);
        let config = config_at(&pooler.url(), PostgresMode::Row);

        for user in ["app", "unknown"] {
            let wrong = as_user(config.clone(), user, "wrong");
            let error = expect_acquire_error(wrong, ErrorCategory::Connection).await;
            assert_eq!(error.reason(), Some("AuthFailed"), "{error}");
            assert!(error.to_string().contains("rejected the user"), "{error}");
        }
        assert_locking_works(as_user(config, "app", "secret")).await;
    }
}

/// Sidecars that start together on a fresh database create the schema only once. Each uses one
/// connection, or two in Row mode.
#[tokio::test]
async fn sidecars_that_start_together_create_one_schema() {
    let server = PostgresServer::start(PostgresOptions::default());
    let sidecars: Vec<_> = (0..6)
        .map(|n| spawn_backend_at(&server, MODES[n % 2]))
        .collect();

    for sidecar in &sidecars {
        let request = acquire_request("k");
        let granted = sidecar.expect_granted(&request).await;
        sidecar.expect_released(&request, granted.token).await;
    }

    assert_eq!(server.sql("SELECT count(*) FROM pawl.origin"), ["1"]);
    // One transaction created all functions, so none was replaced while other sidecars used it.
    let replaced = "SELECT p.proname FROM pg_proc p, pawl.origin v \
                    WHERE p.pronamespace = 'pawl'::regnamespace AND p.xmin::text <> v.xmin::text";
    assert!(server.sql(replaced).is_empty());

    let sessions =
        "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'pawl/test-%'";
    wait_for("each backend to open its connections")
        // Three sidecars in Advisory mode have one connection each, and three in Row mode have two.
        .until(async || server.sql(sessions) == [(3 + 3 * 2).to_string()])
        .await;

    drop(sidecars);
    wait_for("the connections to close with their backends")
        .until(async || server.sql(sessions) == ["0"])
        .await;
}

/// A role that may not create the schema gets an error that says so. Once an administrator has
/// created the schema, the documented minimal privileges are enough.
#[tokio::test]
async fn an_unprivileged_role_works_once_the_schema_is_created_for_it() {
    let server = PostgresServer::start(PostgresOptions::default());
    server.sql("CREATE ROLE app LOGIN NOINHERIT");
    server.sql("REVOKE ALL ON SCHEMA public FROM PUBLIC");
    let schema = SchemaName::try_new("team_locks").unwrap();
    let as_app = |mode| {
        let mut config = as_user(config_at(&server.url(), mode), "app", "");
        config.schema = schema.clone();
        config
    };

    let error = expect_acquire_error(as_app(PostgresMode::Row), ErrorCategory::Config).await;
    assert!(error.to_string().contains("\"team_locks\""), "{error}");
    for remedy in [
        "GRANT CREATE ON DATABASE",
        "docs/postgres-administration.md",
    ] {
        assert!(error.to_string().contains(remedy), "{error}");
    }

    let sql = schema_sql(&schema);
    // The script can be run repeatedly.
    for _ in 0..2 {
        server.sql(&sql);
    }
    let error = expect_acquire_error(as_app(PostgresMode::Row), ErrorCategory::Config).await;
    assert!(error.to_string().contains("GRANT"), "{error}");

    grant_documented_rights(&server, "team_locks", "app");
    for mode in MODES {
        assert_locking_works(as_app(mode)).await;
    }

    let sidecar = open_backend(as_app(PostgresMode::Advisory));
    sidecar.expect_granted(&acquire_request("k")).await;
    assert!(sidecar.backend.inspect(&key("k")).await.is_ok());
    let purged = server.sql("SET ROLE app; SELECT team_locks.purge(10)::json -> 0");
    assert_eq!(purged.last().map(String::as_str), Some("0"));
}

/// If two keys have the same 64-bit hash, the second one is refused with an explanation. It never
/// shares the row of the first.
#[tokio::test]
async fn a_hash_collision_is_an_error() {
    let server = PostgresServer::start(PostgresOptions::default());
    for mode in MODES {
        let sidecar = open_backend(config_at(&server.url(), mode));
        sidecar.expect_granted(&acquire_request("first")).await;

        // Give the first key the id that "second" will have.
        server.sql("UPDATE pawl.locks SET id = pawl.hash_key('=test', 'second')");
        let error = sidecar.expect_error(&acquire_request("second")).await;
        assert_eq!(
            (error.category(), error.outcome()),
            (ErrorCategory::Unsafe, CallOutcome::NotApplied)
        );
        assert!(error.to_string().contains("rename one"), "{error}");

        sidecar.expect_granted(&acquire_request("third")).await;
        server.sql("DELETE FROM pawl.locks");
    }
}

/// The check reports an unsafe setting, and locks still work if the finding is not fatal.
#[tokio::test]
async fn an_unsafe_server_is_reported() {
    let server = PostgresServer::start(PostgresOptions::default());
    let sidecar = open_backend(config_at(&server.url(), PostgresMode::Advisory));
    let findings = sidecar
        .backend
        .check()
        .await
        .expect("the call should succeed");
    let reasons: Vec<&str> = findings.iter().map(|finding| finding.reason).collect();
    // The test servers run without fsync.
    assert_eq!(reasons, ["DurabilityOff"]);
    assert!(!findings[0].is_fatal);

    sidecar.expect_granted(&acquire_request("k")).await;
}

/// The purge deletes expired rows in bounded steps, but never the row of a holder or a waiter.
/// Tokens keep increasing afterwards.
#[tokio::test]
async fn the_purge_deletes_only_expired_rows() {
    let server = PostgresServer::start(PostgresOptions::default());
    let sidecar = open_backend(config_at(&server.url(), PostgresMode::Advisory));

    let held = acquire_request("held");
    let released = acquire_request("gone");
    let granted = sidecar.expect_granted(&held).await;
    sidecar.renew(&held, granted.token).await;
    let before = sidecar.expect_granted(&released).await;
    sidecar.expect_released(&released, before.token).await;
    sidecar.acquire(&acquire_request("held").queued()).await;
    sidecar.abandon(&acquire_request("abandoned")).await;

    let count_rows = |table: &str| -> u32 {
        server.sql(&format!("SELECT count(*) FROM pawl.{table}"))[0]
            .parse()
            .unwrap()
    };
    let tables = ["locks", "waiters", "abandoned", "heartbeats", "marks"];
    let initial_counts = tables.map(count_rows);
    assert_eq!(server.sql("SELECT pawl.purge(100)::json -> 0"), ["0"]);
    assert_eq!(
        tables.map(count_rows),
        initial_counts,
        "all rows are still in use"
    );
    assert_eq!(initial_counts, [3, 1, 1, 1, 0]);

    for sql in [
        AGE_FREE_KEYS,
        "UPDATE pawl.abandoned SET keep_until = clock_timestamp()",
        "INSERT INTO pawl.heartbeats SELECT n, 1, clock_timestamp() - interval '1 hour' FROM generate_series(1, 25) n",
        "INSERT INTO pawl.locks (id, scope, key, purge_at) SELECT n, 'old', n, '2020-01-01' FROM generate_series(1, 25) n",
        "INSERT INTO pawl.marks SELECT 'old', n, '', 'me', 1, '2020-01-01', '{}', '{}', now() + (n - 24) * interval '1 hour' FROM generate_series(1, 25) n",
        // This key's token is above the floor, so deleting its row would make the next token
        // smaller.
        "INSERT INTO pawl.locks (id, scope, key, purge_at, token) VALUES (-1, 'old', 'ahead', '2020-01-01', 1e13::int8)",
    ] {
        server.sql(sql);
    }

    assert_eq!(
        server.sql("SELECT pawl.purge(10)::json -> 0"),
        ["10"],
        "one step deletes no more than its limit"
    );
    while server.sql("SELECT pawl.purge(10)::json -> 0") != ["0"] {}
    assert_eq!(
        tables.map(count_rows),
        [2, 1, 0, 1, 1],
        "rows that are held, waited for or above the floor should remain"
    );

    let after = sidecar.expect_granted(&acquire_request("gone")).await;
    assert!(
        after.token > before.token,
        "{} after {}",
        after.token,
        before.token
    );
}

/// If a client disconnects with several calls in flight, PgBouncer 1.18 hands its server connection
/// to the next client with unread responses. A sidecar therefore has only one call in flight per
/// connection, so that the pooler's other clients always read their own responses.
#[tokio::test]
async fn an_exiting_sidecar_leaves_no_unread_responses_in_a_pooler() {
    let server = PostgresServer::start(PostgresOptions::default());
    let pooler = PgBouncer::start(&server, "transaction", 2);
    let bystander = open_backend(config_at(&pooler.url(), PostgresMode::Row));
    bystander
        .backend
        .check()
        .await
        .expect("the call should succeed");

    for round in 0..40 {
        let exiting = open_backend(config_at(&pooler.url(), PostgresMode::Row));
        exiting
            .backend
            .check()
            .await
            .expect("the call should succeed");

        let requests: Vec<_> = (0..32)
            .map(|number| acquire_request(&format!("burst-{number}")))
            .collect();
        let mut calls: FuturesUnordered<_> = requests
            .iter()
            .map(|request| exiting.backend.acquire(request))
            .collect();
        for _ in 0..=round % 8 {
            calls.next().await;
        }
        drop(calls);
        drop(exiting);

        for number in 0..8 {
            let request = acquire_request(&format!("{round}-{number}"));
            let response = bystander.backend.acquire(&request).await;
            assert!(
                matches!(response, Ok(AcquireResponse::Granted(_))),
                "{round}: {response:?}"
            );
        }
    }
}
