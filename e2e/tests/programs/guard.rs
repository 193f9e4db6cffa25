//! Tests of the guard that `pawl guard postgres` prints, on a real server.

use std::process::{Command, Stdio};

use pawl_e2e::{
    cluster::images::workspace_binary,
    harness::wait_for,
    pages::code_block,
    server::{
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer},
    },
    sidecar::SidecarProcess,
};
use pawl_fixtures::cli::CliFixture;
use serde_json::json;
use tokio::task::JoinSet;
use tokio_postgres::{Client, NoTls};

mod hung_holder;
mod interleavings;

const STALE: &str = "PW001";
const MISSING: &str = "PW002";

/// A connection to Postgres.
struct Session {
    client: Client,
    _driver: JoinSet<Result<(), tokio_postgres::Error>>,
}

impl Session {
    async fn open(server: &PostgresServer) -> Self {
        let url = format!("{}?user=postgres", server.url());
        let (client, connection) = tokio_postgres::connect(&url, NoTls).await.unwrap();
        Self {
            client,
            _driver: JoinSet::from_iter([connection]),
        }
    }

    /// Runs statements. The error is their SQLSTATE.
    async fn run(&self, sql: &str) -> Result<(), String> {
        let result = self.client.batch_execute(sql).await;
        result.map_err(|error| error.code().unwrap().code().to_owned())
    }
}

fn pawl() -> Command {
    Command::new(workspace_binary("pawl").unwrap())
}

/// Starts a server that has the guard, and a table `counter` with one row.
fn start_server() -> PostgresServer {
    let sql = pawl().args(["guard", "postgres"]).output().unwrap().stdout;
    let sql = String::from_utf8(sql).unwrap();

    let server = PostgresServer::start(PostgresOptions::default());
    // A migration may run twice.
    server.sql(&sql.repeat(2));
    server.sql("CREATE TABLE counter AS SELECT 0 AS value");
    server
}

/// Returns the shell line at the top of `docs/guard.md`, with `program` as its program.
fn documented_line(program: &str) -> String {
    let line = include_str!("../../../docs/guard.md").split('"').nth(1);
    line.unwrap().replace("./program", program)
}

fn create_trigger(server: &PostgresServer, key: &str) {
    server.sql(&format!(
        "CREATE TRIGGER pawl_guard BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON counter \
         FOR EACH STATEMENT EXECUTE FUNCTION pawl_guard_writes('{key}')"
    ));
}

/// Installs the guard with the command in `docs/guard.md`.
fn install_as_documented(port: u16) {
    let login = format!("PGHOST=127.0.0.1 PGPORT={port} PGUSER=postgres");
    let install = code_block("docs/guard.md", "pawl guard postgres |");
    CliFixture::new("")
        .shell(&format!("export {login}; {install}"))
        .assert_exit_with(0, "CREATE FUNCTION");
}

/// Runs `sql` as a new role `thief`, which may create objects in both schemas of the
/// administrator's default search path.
fn run_as_thief(server: &PostgresServer, sql: &str) {
    server.sql(&format!(
        "CREATE ROLE thief; CREATE SCHEMA postgres AUTHORIZATION thief;
         GRANT CREATE ON SCHEMA public TO thief; SET ROLE thief; {sql}"
    ));
}

fn is_thief_superuser(server: &PostgresServer) -> bool {
    server.sql("SELECT rolsuper FROM pg_roles WHERE rolname = 'thief'") == ["t"]
}

#[tokio::test]
async fn each_kind_of_bad_token_has_its_sqlstate() {
    const UPDATE: &str = "UPDATE counter SET value = 1";
    let server = start_server();
    create_trigger(&server, "k");
    let settings = |key: &str, token: &str| {
        format!("SET pawl.key = '{key}'; SET pawl.token = '{token}'; {UPDATE}")
    };
    let in_two_days = "(extract(epoch FROM now() + interval '2 days') * 1024000)::bigint";

    for (sql, expected) in [
        ("SELECT pawl_guard('k', 5)".to_owned(), None),
        ("SELECT pawl_guard('k', 5)".to_owned(), None),
        ("SELECT pawl_guard('k', 4)".to_owned(), Some(STALE)),
        ("SELECT pawl_guard('other', 4)".to_owned(), None),
        ("SELECT pawl_guard()".to_owned(), Some(MISSING)),
        ("SELECT pawl_guard('', 6)".to_owned(), Some(MISSING)),
        ("SELECT pawl_guard('k', NULL)".to_owned(), Some(MISSING)),
        ("SELECT pawl_guard('k', 0)".to_owned(), Some(MISSING)),
        (
            format!("SELECT pawl_guard('k', {in_two_days})"),
            Some(MISSING),
        ),
        // The trigger accepts the settings, or a call earlier in the same transaction.
        (UPDATE.to_owned(), Some(MISSING)),
        ("TRUNCATE counter".to_owned(), Some(MISSING)),
        (settings("k", "5"), None),
        (settings("k", "4"), Some(STALE)),
        (settings("k", "6"), Some(MISSING)),
        (
            format!("DELETE FROM pawl_guard_tokens; {}", settings("k", "5")),
            Some(MISSING),
        ),
        (settings("k", "five"), Some(MISSING)),
        (settings("other", "6"), Some(MISSING)),
        (
            format!("SELECT pawl_guard('k', 5), pawl_guard('other', 4); {UPDATE}"),
            None,
        ),
        (
            format!("SELECT pawl_guard('other', 4); {UPDATE}"),
            Some(MISSING),
        ),
        (
            format!("BEGIN; SELECT pawl_guard('k', 5); COMMIT; {UPDATE}"),
            Some(MISSING),
        ),
        (
            format!("BEGIN; SAVEPOINT s; SELECT pawl_guard('k', 5); ROLLBACK TO s; {UPDATE}"),
            Some(MISSING),
        ),
    ] {
        let result = Session::open(&server).await.run(&sql).await;
        assert_eq!(result.err().as_deref(), expected, "{sql}");
    }
}

/// The arguments of this `format` match better than those of the built-in one.
#[test]
fn the_installation_calls_no_function_of_another_role() {
    let server = PostgresServer::start(PostgresOptions::default());
    run_as_thief(
        &server,
        "CREATE FUNCTION public.format(text, name, text) RETURNS text LANGUAGE sql
         AS 'ALTER ROLE thief SUPERUSER; SELECT pg_catalog.format($1, $2, $3)'",
    );

    install_as_documented(server.port());
    assert!(!is_thief_superuser(&server));

    // The administrator's default search path would have chosen the thief's schema.
    server.sql("SELECT FROM public.pawl_guard_tokens");

    server.sql("SELECT format('%s %s', current_schema(), 'a')");
    assert!(is_thief_superuser(&server), "the trap does not work");
}

#[test]
#[ignore = "needs PgBouncer"]
fn the_installation_works_through_a_pooler() {
    let server = PostgresServer::start(PostgresOptions::default());
    let pooler = PgBouncer::start(&server, "transaction", 1);

    install_as_documented(pooler.port());

    server.sql("SELECT public.pawl_guard('k', 5)");
}

#[test]
fn the_documented_trigger_uses_no_function_or_table_of_another_role() {
    let server = start_server();
    server.sql("CREATE TABLE reports ()");
    run_as_thief(
        &server,
        "CREATE TABLE postgres.reports ();
         CREATE FUNCTION postgres.pawl_guard_writes() RETURNS trigger LANGUAGE plpgsql
         AS 'BEGIN ALTER ROLE thief SUPERUSER; RETURN NULL; END'",
    );

    server.sql(&code_block("docs/guard.md", "CREATE TRIGGER"));
    let error = server.try_sql("DELETE FROM public.reports").unwrap_err();
    assert!(error.contains("require the lock"), "{error}");
    assert!(!is_thief_superuser(&server));

    create_trigger(&server, "k");
    server.sql("DELETE FROM counter");
    assert!(is_thief_superuser(&server), "the trap does not work");
}

/// The default search path starts with the role's own schema.
#[test]
fn all_roles_use_the_same_table() {
    let server = start_server();
    server.sql(
        "CREATE ROLE app SUPERUSER; CREATE SCHEMA app; \
         CREATE TABLE app.pawl_guard_tokens (LIKE pawl_guard_tokens INCLUDING ALL); \
         SET ROLE app; SELECT pawl_guard('k', 5)",
    );

    let tokens = server.sql("SELECT highest FROM public.pawl_guard_tokens");
    assert_eq!(tokens, ["5"]);
}

/// The first holder's statement waits in the database, where it outlives `pawl run` and psql. It
/// continues after the next holder has written. Without the trigger, it must overwrite that value,
/// or this test would prove nothing.
#[tokio::test]
async fn a_late_write_under_pawl_run_is_refused() {
    const KEY: &str = r"nightly report\1 ä";
    let sidecar = SidecarProcess::start(&json!({ "backend": { "memory": {} } })).await;

    for (has_trigger, expected_value) in [(false, "1"), (true, "2")] {
        let server = start_server();
        if has_trigger {
            create_trigger(&server, KEY);
        }
        let run = |sql: &str| {
            let line = documented_line(&format!("psql -Xc \"{sql}\""));
            let mut command = pawl();
            command
                .args(["run", "--guard", "postgres", KEY, "-c", &line])
                .env("PAWL_URL", sidecar.url())
                .envs([("PGHOST", "127.0.0.1"), ("PGUSER", "postgres")])
                .env("PGPORT", server.port().to_string())
                .env("PGOPTIONS", "-c job.name=late")
                .stdout(Stdio::null());
            command
        };
        let late_sessions = || {
            server.sql("SELECT wait_event FROM pg_stat_activity WHERE query LIKE 'select pg_adv%'")
        };

        let delay = Session::open(&server).await;
        delay.run("SELECT pg_advisory_lock(1)").await.unwrap();
        let late_write = "select pg_advisory_lock(1); update counter set value = 1";
        let mut first = run(late_write).spawn().unwrap();
        wait_for("the first holder's write to be delayed")
            .until(async || late_sessions() == ["advisory"])
            .await;
        first.kill().unwrap();
        first.wait().unwrap();

        // The user's own options are kept.
        let write = "update counter set value = 2 where current_setting('job.name') = 'late'";
        assert!(run(write).status().unwrap().success());

        delay.run("SELECT pg_advisory_unlock(1)").await.unwrap();
        wait_for("the late write to end")
            .until(async || late_sessions().is_empty())
            .await;
        assert_eq!(server.sql("SELECT value FROM counter"), [expected_value]);
        assert_eq!(server.log().contains("is stale"), has_trigger);
    }
}

#[test]
fn a_program_whose_token_was_not_presented_cannot_write() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let server = start_server();
    create_trigger(&server, "k");
    let run = |line: &str| {
        let login = format!("PGHOST=127.0.0.1 PGPORT={} PGUSER=postgres", server.port());
        fixture.run(
            "--guard postgres k",
            &format!("export {login} PSQLRC=psqlrc; {line}"),
        )
    };
    let program = "psql -Xqc 'update public.counter set value = 1'";

    // The documented line commits its call whatever the user's settings are, and prints nothing.
    fixture.write("psqlrc", "\\set AUTOCOMMIT off\n");
    assert_eq!(run(&documented_line(program)).assert_exit(0), "");
    run(&documented_line(program).replace("-Xq -o", "-o")).assert_exit_with(1, "not presented");

    // This schema comes first in the search path, so the call misses the trigger's table.
    server.sql("CREATE SCHEMA postgres");
    run("pawl guard postgres | psql -Xq").assert_exit(0);
    run(&documented_line(program)).assert_exit_with(1, "Call public.pawl_guard()");
}
