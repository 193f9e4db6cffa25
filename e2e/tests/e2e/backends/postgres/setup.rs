//! The setup of Postgres: poolers, roles, the schema. Unsafe or wrong settings are reported, and not worked around.

use std::{cell::Cell, sync::Mutex, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use pawl_backends::postgres::{Postgres, PostgresMode, SchemaName, grants_sql, schema_sql};
use pawl_e2e::server::{
    pgbouncer::PgBouncer,
    postgres::{PostgresOptions, PostgresServer},
};
use pawl_lock::{
    Backend, Key,
    backend::{AcquireResponse, CallOutcome, ErrorCategory},
};
use tokio::time::{Instant, sleep};

use crate::backends::postgres::helpers::*;

/// P5: the first check finds a pooler in mode Advisory, for any size of its pool. Mode Row works through the pooler.
#[tokio::test]
async fn a_pooler_is_found_and_only_rows_go_through_it() {
    let server = PostgresServer::start(PostgresOptions::default());
    for (pool_mode, size) in [("transaction", 1), ("transaction", 5), ("session", 5)] {
        let pooler = PgBouncer::start(&server, pool_mode, size);
        let backend = Postgres::new(at(&pooler.url(), PostgresMode::Advisory));
        let findings = backend.check().await.expect("the finding is the answer");
        let found = findings
            .iter()
            .any(|finding| finding.reason == "PoolerDetected" && finding.is_fatal);
        assert!(found, "{pool_mode} {size}: {findings:?}");
        let error = backend
            .acquire(&attempt("k"))
            .await
            .expect_err("it is unsafe");
        assert_eq!(
            (error.category(), error.outcome()),
            (ErrorCategory::Unsafe, CallOutcome::NotApplied)
        );
        drop(backend);

        let backend = Postgres::new(at(&pooler.url(), PostgresMode::Row));
        let findings = backend.check().await.expect("it is reached");
        let found = findings
            .iter()
            .find(|finding| finding.reason == "PoolerDetected");
        assert!(
            found.is_some_and(|finding| !finding.is_fatal),
            "{findings:?}"
        );
        if pool_mode == "transaction" {
            works(at(&pooler.url(), PostgresMode::Row)).await;
        }
    }
    // No advisory lock is left in sessions that the pooler shares between clients.
    let leaked = server.sql("SELECT * FROM pg_locks WHERE locktype = 'advisory'");
    assert!(leaked.is_empty(), "{leaked:?}");
}

/// A role may default to repeatable read, which a sidecar cannot change behind a pooler. Calls are then retried more
/// often, but exclusion holds.
#[tokio::test]
async fn another_isolation_level_costs_retries_only() {
    let server = PostgresServer::start(PostgresOptions::default());
    works(at(&server.url(), PostgresMode::Row)).await;
    server.sql("ALTER ROLE postgres SET default_transaction_isolation = 'repeatable read'");
    let pooler = PgBouncer::start(&server, "transaction", 4);
    let backends = [(); 4].map(|()| Postgres::new(at(&pooler.url(), PostgresMode::Row)));
    let inside = Mutex::new(0);
    let (granted, refused) = (Cell::new(0), Cell::new(0));
    let count = |count: &Cell<u32>| count.set(count.get() + 1);
    let start = Instant::now();
    let fights = backends.iter().map(|backend| async {
        // Runs until there were enough grants and at least one conflict.
        while (granted.get() < 50 || refused.get() == 0) && start.elapsed() < 3 * PATIENCE {
            let request = attempt("fight");
            match backend.acquire(&request).await {
                Ok(AcquireResponse::Granted(grant)) => {
                    count(&granted);
                    let others = {
                        let mut inside = inside.lock().unwrap();
                        *inside += 1;
                        *inside
                    };
                    assert_eq!(others, 1, "two at once");
                    sleep(Duration::from_millis(1)).await;
                    *inside.lock().unwrap() -= 1;
                    while let Err(error) = backend.release(&release(&request, grant)).await {
                        assert_eq!(error.category(), ErrorCategory::Unavailable, "{error}");
                        count(&refused);
                    }
                }
                Ok(AcquireResponse::Busy(_)) => sleep(Duration::from_millis(1)).await,
                Err(error) => {
                    assert_eq!(
                        (error.category(), error.outcome()),
                        (ErrorCategory::Unavailable, CallOutcome::NotApplied),
                        "{error}"
                    );
                    count(&refused);
                }
            }
        }
    });
    futures::future::join_all(fights).await;
    let (granted, refused) = (granted.get(), refused.get());
    assert!(granted >= 50, "only {granted} grants, {refused} refused");
    assert!(refused > 0, "no two calls met: nothing was tried");
}

/// Sidecars that start together on a fresh database create the schema once. Each uses one connection, or two in mode
/// Row.
#[tokio::test]
async fn sidecars_that_start_together_make_one_schema() {
    let server = PostgresServer::start(PostgresOptions::default());
    let backends: Vec<_> = (0..6).map(|n| Sidecar::at(&server, MODES[n % 2])).collect();
    for Sidecar { backend, .. } in &backends {
        let request = attempt("k");
        let granted = take(backend, &request).await;
        let_go(backend, &request, granted).await;
    }
    assert_eq!(server.sql("SELECT version FROM pawl.schema_version"), ["1"]);
    // One transaction created all functions, so none was replaced while other sidecars used it.
    let replaced = "SELECT p.proname FROM pg_proc p, pawl.schema_version v \
                    WHERE p.pronamespace = 'pawl'::regnamespace AND p.xmin::text <> v.xmin::text";
    assert!(server.sql(replaced).is_empty());
    let sessions =
        "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'pawl/test-%'";
    until("each has its connections", || {
        server.sql(sessions) == [(3 + 3 * 2).to_string()]
    })
    .await;
    drop(backends);
    let start = Instant::now();
    while server.sql(sessions) != ["0"] {
        assert!(
            start.elapsed() < PATIENCE,
            "connections outlive their backends"
        );
        sleep(Duration::from_millis(10)).await;
    }
}

/// S16: neither a sidecar nor its SQL touches a schema of another version.
#[tokio::test]
async fn a_schema_of_another_version_is_refused_and_stays() {
    let server = PostgresServer::start(PostgresOptions::default());
    let held = attempt("k");
    take(&Postgres::new(at(&server.url(), PostgresMode::Row)), &held).await;
    server.sql("UPDATE pawl.schema_version SET version = 2");
    let everything = "SELECT p.oid, p.xmin::text FROM pg_proc p WHERE p.pronamespace = 'pawl'::regnamespace \
                      UNION ALL SELECT c.oid, c.xmin::text FROM pg_class c WHERE c.relnamespace = 'pawl'::regnamespace \
                      UNION ALL SELECT 0, l.xmin::text FROM pawl.locks l ORDER BY 1, 2";
    let before = server.sql(everything);
    for mode in MODES {
        let refused = Postgres::new(at(&server.url(), mode)).acquire(&held).await;
        let error = refused.expect_err("another version is used");
        assert_eq!(error.reason(), Some("VersionUnsupported"), "{error}");
        let told = error.to_string();
        assert!(
            told.contains("has version 2") && told.contains("backend.postgres.schema"),
            "{told}"
        );
    }
    let error = server
        .try_sql(&schema_sql(&SchemaName::default()))
        .expect_err("the SQL of this version ran");
    assert!(error.contains("another version"), "{error}");
    assert_eq!(server.sql(everything), before);
}

/// A role without the right to create the schema gets an error that says so. Once an administrator has created it, the
/// documented minimum of rights is enough.
#[tokio::test]
async fn a_role_without_rights_works_on_a_schema_made_for_it() {
    let server = PostgresServer::start(PostgresOptions::default());
    server.sql("CREATE ROLE app LOGIN NOINHERIT");
    server.sql("REVOKE ALL ON SCHEMA public FROM PUBLIC");
    let schema = SchemaName::try_new("team_locks").unwrap();
    let as_app = |mode| {
        let mut config = as_user(at(&server.url(), mode), "app", "");
        config.schema = schema.clone();
        config
    };
    let error = fails(as_app(PostgresMode::Row), ErrorCategory::Config).await;
    assert!(error.to_string().contains("\"team_locks\""), "{error}");
    assert!(
        error.to_string().contains("docs/backends/postgres.md"),
        "{error}"
    );
    let sql = schema_sql(&schema);
    for _ in 0..2 {
        server.sql(&sql);
    }
    let error = fails(as_app(PostgresMode::Row), ErrorCategory::Config).await;
    assert!(error.to_string().contains("GRANT"), "{error}");
    // One statement at a time, as an administrator would run them.
    for statement in grants_sql(&schema, "app").lines() {
        server.sql(statement);
    }
    for mode in MODES {
        works(as_app(mode)).await;
    }
    let backend = Postgres::new(as_app(PostgresMode::Advisory));
    take(&backend, &attempt("k")).await;
    assert!(backend.inspect(&Key::try_new("k").unwrap()).await.is_ok());
    let purged = server.sql("SET ROLE app; SELECT team_locks.purge(10)");
    assert_eq!(purged.last().map(String::as_str), Some("0"));
}

/// Two keys have the same 64-bit hash: the second is refused with the reason, and never shares the row of
/// the first.
#[tokio::test]
async fn a_hash_collision_is_an_error() {
    let server = PostgresServer::start(PostgresOptions::default());
    for mode in MODES {
        let backend = Postgres::new(at(&server.url(), mode));
        take(&backend, &attempt("first")).await;
        // Gives the first key the id that "second" will have.
        server.sql("UPDATE pawl.locks SET id = pawl.hash_key('=test', 'second')");
        let error = backend
            .acquire(&attempt("second"))
            .await
            .expect_err("it is taken");
        assert_eq!(
            (error.category(), error.outcome()),
            (ErrorCategory::Unsafe, CallOutcome::NotApplied)
        );
        assert!(error.to_string().contains("another name"), "{error}");
        take(&backend, &attempt("third")).await;
        server.sql("DELETE FROM pawl.locks");
    }
}

/// The check reports an unsafe setting, and locks still work if the finding is not fatal.
#[tokio::test]
async fn an_unsafe_server_is_reported() {
    let server = PostgresServer::start(PostgresOptions::default());
    let backend = Postgres::new(at(&server.url(), PostgresMode::Advisory));
    let findings = backend.check().await.expect("it is reached");
    let reasons: Vec<&str> = findings.iter().map(|finding| finding.reason).collect();
    // The test servers run without fsync.
    assert_eq!(reasons, ["DurabilityOff"]);
    assert!(!findings[0].is_fatal);
    take(&backend, &attempt("k")).await;
}

/// The purge deletes expired rows in bounded steps, and no row of a holder or a waiter. Tokens still increase.
#[tokio::test]
async fn cleanup_deletes_only_expired_rows() {
    let server = PostgresServer::start(PostgresOptions::default());
    let backend = Postgres::new(at(&server.url(), PostgresMode::Advisory));
    let (held, gone) = (attempt("held"), attempt("gone"));
    let granted = take(&backend, &held).await;
    backend.renew(&renewal(&held, granted)).await.unwrap();
    let before = take(&backend, &gone).await;
    let_go(&backend, &gone, before).await;
    backend
        .acquire(&waiting("held"))
        .await
        .expect("it is answered");
    backend
        .abandon(&abandonment(&attempt("abandoned")))
        .await
        .expect("it is answered");
    let count = |table: &str| -> u32 {
        server.sql(&format!("SELECT count(*) FROM pawl.{table}"))[0]
            .parse()
            .unwrap()
    };
    let tables = [
        "locks",
        "waiters",
        "abandoned",
        "heartbeats",
        "fences",
        "runs",
    ];
    let fresh = tables.map(count);
    assert_eq!(server.sql("SELECT pawl.purge(100)"), ["0"]);
    assert_eq!(tables.map(count), fresh, "all of it is in use");
    assert_eq!(fresh, [3, 1, 1, 1, 0, 0]);

    for sql in [
        "UPDATE pawl.locks SET used_on = used_on - 2",
        "UPDATE pawl.abandoned SET keep_until = clock_timestamp()",
        "INSERT INTO pawl.heartbeats SELECT n, 1, clock_timestamp() - interval '1 hour' FROM generate_series(1, 25) n",
        "INSERT INTO pawl.locks (id, scope, key, used_on) SELECT n, 'old', n, '2020-01-01' FROM generate_series(1, 25) n",
        "INSERT INTO pawl.fences (scope, key, highest, used_on) SELECT 'old', n, 1, '2020-01-01' FROM generate_series(1, 25) n",
        "INSERT INTO pawl.runs SELECT 'old', n, 1, '2020-01-01', now() + (n - 24) * interval '1 hour' FROM generate_series(1, 25) n",
        // The tokens of this key are higher than the clock, which would give it a lower one after the deletion.
        "INSERT INTO pawl.locks (id, scope, key, used_on, token) VALUES (-1, 'old', 'ahead', '2020-01-01', 1e13::int8)",
    ] {
        server.sql(sql);
    }
    assert_eq!(
        server.sql("SELECT pawl.purge(10)"),
        ["10"],
        "a bounded step"
    );
    while server.sql("SELECT pawl.purge(10)") != ["0"] {}
    assert_eq!(
        tables.map(count),
        [2, 1, 0, 1, 0, 1],
        "what is held, waited for or ahead of the clock stays"
    );
    let after = take(&backend, &attempt("gone")).await;
    assert!(
        after.token > before.token,
        "{} after {}",
        after.token,
        before.token
    );
}

/// If a client with several calls in flight disconnects, PgBouncer 1.18 passes the server connection on with unread
/// answers. Sidecars therefore have one call in flight for each connection, and other clients of the pooler read their
/// own answers.
#[tokio::test]
async fn a_sidecar_that_ends_leaves_no_answers_in_a_pooler() {
    let server = PostgresServer::start(PostgresOptions::default());
    let pooler = PgBouncer::start(&server, "transaction", 2);
    let bystander = Postgres::new(at(&pooler.url(), PostgresMode::Row));
    bystander.check().await.expect("it is reached");
    for round in 0..40 {
        let ending = Postgres::new(at(&pooler.url(), PostgresMode::Row));
        ending.check().await.expect("it is reached");
        let requests: Vec<_> = (0..32)
            .map(|number| attempt(&format!("burst-{number}")))
            .collect();
        let mut calls: FuturesUnordered<_> = requests
            .iter()
            .map(|request| ending.acquire(request))
            .collect();
        for _ in 0..=round % 8 {
            calls.next().await;
        }
        drop(calls);
        drop(ending);
        for number in 0..8 {
            let request = attempt(&format!("{round}-{number}"));
            let answer = bystander.acquire(&request).await;
            assert!(
                matches!(answer, Ok(AcquireResponse::Granted(_))),
                "{round}: {answer:?}"
            );
        }
    }
}
