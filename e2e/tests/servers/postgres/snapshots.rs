//! Tests that no call decides on an outdated snapshot.
//!
//! A table that was rewritten looks empty to every snapshot from before the rewrite's commit. A
//! call must therefore take its snapshot after it has waited for the table.

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::acquire_request,
    server::{
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer},
    },
};
use pawl_lock::backend::{CallOutcome, ErrorCategory};

use super::fixture::{
    assert_locking_works, config_at, expect_acquire_error, finding, open_backend,
    run_during_transaction, start_server_with_schema,
};

/// The sample's key `held` has a waiter, and a hold that only its heartbeat keeps alive.
const SAMPLE: &str = include_str!("../../../samples/0.1/postgres.sql");

#[test]
fn a_call_that_waits_for_the_rewrite_of_a_table_sees_its_rows() {
    let server = start_server_with_schema();
    server.sql(SAMPLE);
    let hold = "'=test', 'held', '00000000000000000000000000000001', 1767225600000";
    let renew_reader = r#"pawl.renew_locks('=test', '[{"key": "held", "shared": true,
        "hold": "00000000000000000000000000000004", "ttl_ms": 1000, "owner": "reader"}]', 0)"#;
    server.sql("UPDATE pawl.sharers SET lock_id = pawl.hash_key('=test', 'held')");

    let cases = [
        (
            "heartbeats",
            format!(
                "pawl.add_to_mark({hold} * 1024 + 1, md5('')::uuid, 1000, 10, 'me', 'tuesday')"
            ),
        ),
        ("heartbeats", format!("pawl.release_lock({hold})")),
        (
            "heartbeats",
            format!("pawl.release_with_min_hold({hold}, 1000)"),
        ),
        (
            "heartbeats",
            "pawl.inspect('=test', 'held') LIKE '%sample%'".to_owned(),
        ),
        ("waiters", "pawl.beat(7, 8, 0) LIKE '%00000001%'".to_owned()),
        (
            "waiters",
            format!("{renew_reader}::json #>> '{{0,wanted}}' IS NOT NULL"),
        ),
    ];

    let failures: Vec<_> = cases
        .iter()
        .filter(|(table, call)| {
            let rewrite =
                format!("ALTER TABLE pawl.{table} ALTER additions TYPE jsonb USING NULL;");
            let call = format!("BEGIN; SELECT ({call})::text; ROLLBACK");
            assert_eq!(server.sql(&call), ["true"], "without a rewrite: {call}");
            run_during_transaction(&server, &rewrite, &call) != ["true"]
        })
        .collect();
    assert!(failures.is_empty(), "{failures:#?}");
}

/// Any other function reads with the snapshot of the statement that calls it. The one exception is
/// inlined into that statement, whose tables are locked before its snapshot is taken.
#[test]
fn functions_that_read_a_table_are_volatile() {
    let server = start_server_with_schema();

    let readers = server.sql(
        r#"SELECT DISTINCT p.proname FROM pg_proc p JOIN pg_class c ON c.relnamespace = p.pronamespace
           WHERE p.pronamespace = 'pawl'::regnamespace AND p.provolatile <> 'v'
             AND p.prosrc ~ ('(FROM|JOIN|,)\s+"pawl"\.' || c.relname || '\M') ORDER BY 1"#,
    );
    assert_eq!(readers, ["entries_ahead"]);

    let plan = server.sql(
        "EXPLAIN SELECT * FROM pawl.entries_ahead(1, md5('')::uuid, false, true, now(), now())",
    );
    assert!(plan.concat().contains("on waiters"), "{plan:?}");
}

fn set_default_isolation(server: &PostgresServer, level: &str) {
    server.sql(&format!(
        "ALTER ROLE postgres SET default_transaction_isolation = '{level}'"
    ));
}

/// A sidecar sets the level of a direct session, but cannot do that behind a pooler.
#[tokio::test]
async fn a_stricter_isolation_level_is_refused_behind_a_pooler() {
    let server = PostgresServer::start(PostgresOptions::default());

    for level in ["repeatable read", "serializable"] {
        set_default_isolation(&server, level);
        let pooler = PgBouncer::start(&server, "transaction", 2);
        let config = config_at(&pooler.url(), PostgresMode::Row);

        let error = expect_acquire_error(config.clone(), ErrorCategory::Unsafe).await;
        let message = error.to_string();
        assert!(message.contains("ALTER ROLE"), "{message}");
        let finding = finding(&open_backend(config), "IsolationUnsafe").await;
        assert!(finding.is_some_and(|finding| finding.is_fatal));
    }
    assert_eq!(server.sql("SELECT to_regnamespace('pawl') IS NULL"), ["t"]);

    assert_locking_works(config_at(&server.url(), PostgresMode::Row)).await;

    // Postgres treats this level as read committed.
    set_default_isolation(&server, "read uncommitted");
    let pooler = PgBouncer::start(&server, "transaction", 2);
    assert_locking_works(config_at(&pooler.url(), PostgresMode::Row)).await;
}

/// The level of a pooler's server connection can change while the sidecar stays connected.
#[tokio::test]
async fn a_call_at_a_stricter_isolation_level_is_rolled_back() {
    let server = PostgresServer::start(PostgresOptions::default());
    let pooler = PgBouncer::start(&server, "transaction", 1);
    let sidecar = open_backend(config_at(&pooler.url(), PostgresMode::Row));
    sidecar.expect_granted(&acquire_request("before")).await;

    // Another client of the pooler leaves its setting behind.
    pooler.execute("SET default_transaction_isolation = 'repeatable read'");

    let error = sidecar.expect_error(&acquire_request("after")).await;
    assert_eq!(
        (error.category(), error.outcome(), error.reason()),
        (
            ErrorCategory::Unsafe,
            CallOutcome::NotApplied,
            Some("IsolationUnsafe")
        ),
        "{error}"
    );
    assert_eq!(server.sql("SELECT key FROM pawl.locks"), ["before"]);

    pooler.execute("RESET default_transaction_isolation");
    sidecar.expect_granted(&acquire_request("after")).await;
}
