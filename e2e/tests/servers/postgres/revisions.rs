//! Tests of schemas with an earlier or a later revision than the sidecar's.

use std::{fs, process::Command, sync::Arc, thread};

use pawl_backends::postgres::{PostgresMode, SCHEMA_REVISION, SchemaName, schema_sql};
use pawl_e2e::{
    harness::{acquire_request, assert_extended},
    server::{
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer},
    },
    sidecar::{
        SidecarProcess,
        requests::{acquire, call},
    },
};
use pawl_lock::backend::{BusyReason, CallOutcome, ErrorCategory};
use tempfile::TempDir;

use super::fixture::{
    MODES, as_user, assert_locking_works, config_at, during_transaction, expect_acquire_error,
    grant_documented_rights, open_backend, spec, start_server_with_schema,
};
use crate::scenarios::marks::policy_dir;

const EARLIER: i32 = SCHEMA_REVISION - 1;
const LATER: i32 = SCHEMA_REVISION + 1;
/// The oldest revision that may use the schema.
const OLDEST_ADMITTED: i32 = 6;

/// Returns the SQL of an imitated version with these two numbers.
fn sql_of_revision(revision: i32, min_revision: i32) -> String {
    let mut sql = schema_sql(&SchemaName::default());
    for (name, number) in [("c_revision", revision), ("c_min_revision", min_revision)] {
        let declaration = format!("{name} CONSTANT integer := ");
        sql = sql.replace(&declaration, &format!("{declaration}{number}; -- "));
    }
    sql
}

fn start_server_with(revision: i32, min_revision: i32) -> PostgresServer {
    let server = PostgresServer::start(PostgresOptions::default());
    server.sql(&sql_of_revision(revision, min_revision));
    server
}

fn installed_revision(server: &PostgresServer) -> i32 {
    server.sql("SELECT pawl.revision()")[0].parse().unwrap()
}

#[tokio::test]
async fn an_upgrade_waits_for_neither_a_dump_nor_a_call_and_costs_no_hold() {
    let server = Arc::new(start_server_with(EARLIER, EARLIER));
    let epoch = "SELECT number, pawl.history() FROM pawl.enter_epoch(0)";
    let epoch_before = server.sql(epoch);

    // The dump has more data than its pipe takes, and so stops with all of its locks.
    server.sql("CREATE TABLE public.ballast AS SELECT generate_series(1, 100000)");
    let directory = TempDir::new().unwrap();
    let pipe = directory.path().join("dump");
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    let dump = thread::spawn({
        let server = Arc::clone(&server);
        let pipe = pipe.display().to_string();
        move || server.run_client("pg_dump", "postgres", &["--no-sync", "-f", &pipe])
    });
    let mut output = fs::File::open(&pipe).unwrap();
    let dump_locks = "SELECT count(*) > 0 FROM pg_locks JOIN pg_stat_activity USING (pid) \
                      WHERE application_name = 'pg_dump' AND relation = 'pawl.locks'::regclass";
    assert_eq!(server.sql(dump_locks), ["t"]);

    let calls = "LOCK pawl.locks, pawl.waiters, pawl.abandoned, pawl.marks, pawl.holds \
                 IN ROW EXCLUSIVE MODE";
    during_transaction(&server, calls, async {
        // This sidecar upgrades the schema, and then holds a key during the next upgrade.
        let sidecar = open_backend(config_at(&server.url(), PostgresMode::Advisory));
        let hold = acquire_request("k");
        let token = sidecar.expect_granted(&hold).await.token;
        assert_eq!(installed_revision(&server), SCHEMA_REVISION);

        server.sql(&sql_of_revision(LATER, SCHEMA_REVISION));

        assert_extended(sidecar.renew(&hold, token).await);
        sidecar.expect_granted(&acquire_request("other")).await;
    })
    .await;

    assert_eq!(server.sql(epoch), epoch_before);
    assert_eq!(server.sql(dump_locks), ["t"]);
    std::io::copy(&mut output, &mut std::io::sink()).unwrap();
    dump.join().unwrap();
}

#[tokio::test]
async fn an_upgrade_that_meets_a_lock_changes_nothing_and_is_retried() {
    let server = Arc::new(start_server_with(EARLIER, EARLIER));
    let sidecar = open_backend(config_at(&server.url(), PostgresMode::Advisory));

    during_transaction(&server, "LOCK pawl.canaries", async {
        let error = sidecar.expect_error(&acquire_request("k")).await;
        assert!(error.to_string().contains("will retry"), "{error}");
        assert_eq!(installed_revision(&server), EARLIER);
    })
    .await;

    sidecar.acquire_until_granted(&acquire_request("k")).await;
}

#[tokio::test]
async fn an_upgrade_does_not_occupy_a_pool_while_another_one_hangs() {
    let server = Arc::new(start_server_with(EARLIER, EARLIER));
    let pooler = PgBouncer::start(&server, "transaction", 1);
    let sidecar = open_backend(config_at(&pooler.url(), PostgresMode::Row));

    let other_upgrade = schema_sql(&SchemaName::default()).replace("COMMIT;\n", "");
    during_transaction(&server, &other_upgrade, async {
        let error = sidecar.expect_error(&acquire_request("k")).await;
        assert!(error.to_string().contains("will retry"), "{error}");
    })
    .await;

    sidecar.acquire_until_granted(&acquire_request("k")).await;
}

/// A failover can lose an upgrade.
#[tokio::test]
async fn a_running_sidecar_repeats_an_upgrade_that_was_undone() {
    let server = PostgresServer::start(PostgresOptions::default());
    let sidecar = open_backend(config_at(&server.url(), PostgresMode::Advisory));
    sidecar.expect_granted(&acquire_request("before")).await;

    server.sql("DROP FUNCTION pawl.revision");
    server.sql(&sql_of_revision(EARLIER, EARLIER));

    sidecar
        .acquire_until_granted(&acquire_request("after"))
        .await;
    assert_eq!(installed_revision(&server), SCHEMA_REVISION);
}

#[tokio::test]
async fn a_role_that_may_not_upgrade_is_told_which_sql_to_run() {
    let server = start_server_with(EARLIER, EARLIER);
    server.sql("CREATE ROLE app LOGIN");
    grant_documented_rights(&server, "pawl", "app");
    let config = || as_user(config_at(&server.url(), PostgresMode::Row), "app", "");

    let error = expect_acquire_error(config(), ErrorCategory::Config).await;
    for advice in ["log in as the functions' owner,", "backups.sql of Pawl"] {
        assert!(error.to_string().contains(advice), "{error}");
    }

    server.sql(&schema_sql(&SchemaName::default()));
    assert_locking_works(config()).await;
}

#[tokio::test]
async fn the_owner_upgrades_the_schema_even_if_it_has_joined_a_trusted_role() {
    let server = PostgresServer::start(PostgresOptions::default());
    server.sql(
        "CREATE ROLE team; CREATE ROLE app LOGIN IN ROLE team; \
         CREATE SCHEMA pawl AUTHORIZATION app; GRANT ALL ON SCHEMA pawl TO team",
    );
    server.sql(&format!(
        "SET ROLE app; {}",
        sql_of_revision(EARLIER, EARLIER)
    ));

    let mut config = as_user(config_at(&server.url(), PostgresMode::Row), "app", "");
    config.trusted_roles = vec!["team".to_owned()];
    assert_locking_works(config).await;
}

#[tokio::test]
async fn a_later_schema_is_used_and_never_downgraded() {
    let server = start_server_with(LATER, SCHEMA_REVISION);
    for mode in MODES {
        assert_locking_works(config_at(&server.url(), mode)).await;
    }

    let error = server
        .try_sql(&schema_sql(&SchemaName::default()))
        .unwrap_err();
    assert!(error.contains("cannot downgrade"), "{error}");

    server.sql("TRUNCATE pawl.origin, pawl.locks, pawl.epochs, pawl.canaries");
    let sidecar = open_backend(config_at(&server.url(), PostgresMode::Row));
    let busy = sidecar.expect_busy(&acquire_request("k")).await;
    assert_eq!(busy.reason, BusyReason::Recovering);
    assert_eq!(installed_revision(&server), LATER);
}

#[tokio::test]
async fn a_sidecar_that_is_too_old_gets_no_grant_on_any_connection() {
    let server = PostgresServer::start(PostgresOptions::default());
    let pooler = PgBouncer::start(&server, "transaction", 1);
    let direct = open_backend(config_at(&server.url(), PostgresMode::Advisory));
    let pooled = open_backend(config_at(&pooler.url(), PostgresMode::Row));
    // After five executions, the server reuses the plan of a statement.
    for number in 0..20 {
        let sidecar = [&direct, &pooled][number % 2];
        sidecar
            .expect_granted(&acquire_request(&format!("k{number}")))
            .await;
    }

    server.sql(&sql_of_revision(LATER + 1, LATER));

    let restarted = open_backend(config_at(&server.url(), PostgresMode::Advisory));
    for sidecar in [direct, pooled, restarted] {
        let error = sidecar.expect_error(&acquire_request("new")).await;
        assert_eq!(error.reason(), Some("VersionUnsupported"), "{error}");
        assert_eq!(error.outcome(), CallOutcome::NotApplied);
        assert!(
            error.to_string().contains("upgrade this sidecar"),
            "{error}"
        );
    }
    assert_eq!(
        server.sql("SELECT count(*) FROM pawl.locks WHERE key = 'new'"),
        ["0"]
    );
}

/// Without `PAWL_OTHER_CHECKOUT`, both sidecars have this version.
#[tokio::test]
async fn another_version_keeps_its_lease_in_an_upgrade_and_restarts_on_the_new_schema() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let policies = policy_dir(&spec(&server.url(), mode));
        let mut other = SidecarProcess::start_other_version(&[], "other", policies.path()).await;
        let (lease, _) = acquire(&other, "before", r#"{"wait":"10s"}"#).await;

        let this = SidecarProcess::start_with_policy_dir(&[], "this", policies.path()).await;
        acquire(&this, "new", r#"{"wait":"10s"}"#).await;
        assert_eq!(installed_revision(&server), SCHEMA_REVISION);

        let renewal = call(&other, "POST", &format!("{lease}/renew"), "").await;
        assert_eq!(renewal.status, 200, "{renewal:?}");

        other.restart().await;
        let (_, token) = acquire(&other, "after", r#"{"wait":"10s"}"#).await;
        assert_eq!(installed_revision(&server), SCHEMA_REVISION);

        let seen = call(&this, "GET", &SidecarProcess::lock_path("after"), "").await;
        assert_eq!(seen.body["fencingToken"], token, "{seen:?}");
        let seen = call(&other, "GET", &SidecarProcess::lock_path("new"), "").await;
        assert_eq!(seen.body["host"], "this", "{seen:?}");
    }
}

mod essential {
    use pawl_e2e::samples::{FLOOR, read_and_rewrite_lock, read_samples};

    use super::*;

    /// The upgrade starts from the SQL that each release has installed.
    #[tokio::test]
    async fn a_released_schema_gets_the_new_functions_and_keeps_its_rows() {
        let functions = "SELECT md5(pg_get_functiondef(oid)), proname FROM pg_proc \
                         WHERE pronamespace = 'pawl'::regnamespace ORDER BY proname";
        let rows = [
            "origin",
            "locks",
            "heartbeats",
            "sharers",
            "waiters",
            "abandoned",
            "marks",
        ]
        .map(|table| format!("SELECT t::text FROM pawl.{table} t"))
        .join(" UNION ALL ")
            + " UNION ALL SELECT (number, paused_until, token_floor)::text FROM pawl.epochs";
        let fresh = start_server_with_schema();

        for schema in read_samples("postgres-schema.sql") {
            let server = PostgresServer::start(PostgresOptions::default());
            server.sql(&schema);
            server.sql(include_str!("../../../samples/0.1/postgres.sql"));
            let released = installed_revision(&server);
            let before = server.sql(&rows);

            let sidecar = open_backend(config_at(&server.url(), PostgresMode::Row));
            sidecar.backend.check().await.unwrap();

            assert_eq!(server.sql(functions), fresh.sql(functions));
            assert_eq!(server.sql(&rows), before);
            read_and_rewrite_lock(&sidecar, "held").await;

            let old_call = format!("SELECT pawl.check_revision({released}, 'served')");
            match server.try_sql(&old_call) {
                Ok(_) => assert!(released >= OLDEST_ADMITTED, "{released} is still served"),
                Err(error) => assert!(
                    released < OLDEST_ADMITTED && error.contains("supports revisions"),
                    "{error}"
                ),
            }
        }
    }

    #[tokio::test]
    async fn the_samples_survive_an_upgrade_and_keep_their_additions() {
        let additions = [
            "locks",
            "heartbeats",
            "sharers",
            "waiters",
            "abandoned",
            "marks",
            "epochs",
        ]
        .map(|table| format!("SELECT additions FROM pawl.{table} WHERE additions IS NOT NULL"))
        .join(" UNION ALL ");

        for sample in read_samples("postgres.sql") {
            let server = start_server_with(EARLIER, EARLIER);
            server.sql(&sample);
            let before = server.sql(&additions);

            let sidecar = open_backend(config_at(&server.url(), PostgresMode::Row));
            read_and_rewrite_lock(&sidecar, "held").await;

            assert_eq!(server.sql(&additions), before);
            sidecar.expect_busy(&acquire_request("shared")).await;
            let granted = sidecar.expect_granted(&acquire_request("new")).await;
            assert!(granted.token.millis() > FLOOR);
        }
    }
}
