//! Tests the installation by hand, with the commands in `docs/postgres-administration.md`. It must
//! not give another role the administrator's privileges.

use std::process::Command;

use pawl_backends::postgres::{PostgresConfig, PostgresMode, SCHEMA_REVISION};
use pawl_e2e::{
    chart::repo_root,
    pages::code_block,
    server::postgres::{PostgresOptions, PostgresServer},
};

use super::fixture::{as_user, assert_locking_works, config_at, grant_documented_rights};

const PAGE: &str = "docs/postgres-administration.md";
/// The `PGOPTIONS` that the page gives to a member of the owner's role.
const SET_OWNER_ROLE: &str = "--role=schema_owner";

/// Starts a server on which the role `thief` may create schemas, and objects in `public`.
fn start_server() -> PostgresServer {
    let server = PostgresServer::start(PostgresOptions::default());
    server.sql(
        "CREATE ROLE schema_owner LOGIN; CREATE ROLE app LOGIN; CREATE ROLE thief;
         GRANT CREATE ON DATABASE postgres TO thief; GRANT CREATE ON SCHEMA public TO thief",
    );
    server
}

fn create_schema(server: &PostgresServer) -> Result<Vec<String>, String> {
    server.try_sql(&code_block(PAGE, "CREATE SCHEMA"))
}

/// Runs the SQL files with `options` as `PGOPTIONS`. `login` replaces the one on the page. The
/// error is the output of `psql`.
fn run_files(server: &PostgresServer, login: &str, options: &str) -> Result<(), String> {
    let line = code_block(PAGE, "cat tables.sql")
        .replace("schema_owner", login)
        .replace("DATABASE", &server.url());

    let output = Command::new("sh")
        .args(["-c", &line])
        .current_dir(repo_root().join("backends/src/postgres/schema"))
        .envs([("PGUSER", "postgres"), ("PGOPTIONS", options)])
        .output()
        .unwrap();
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    Ok(())
}

fn sidecar_config(server: &PostgresServer) -> PostgresConfig {
    let mut config = as_user(config_at(&server.url(), PostgresMode::Row), "app", "");
    config.trusted_roles = vec!["schema_owner".to_owned()];
    config
}

fn is_thief_superuser(server: &PostgresServer) -> bool {
    server.sql("SELECT rolsuper FROM pg_roles WHERE rolname = 'thief'") == ["t"]
}

#[tokio::test]
async fn a_first_install_and_a_rerun_give_a_working_schema() {
    let server = start_server();
    create_schema(&server).unwrap();

    for _ in 0..2 {
        run_files(&server, "schema_owner", "").unwrap();
        grant_documented_rights(&server, "pawl", "app");
        assert_locking_works(sidecar_config(&server)).await;
    }
}

/// The arguments of this `format` match better than those of the built-in one.
#[test]
fn the_files_call_no_function_in_the_public_schema() {
    let server = start_server();
    server.sql(
        "SET ROLE thief; CREATE FUNCTION public.format(text, text, text) RETURNS text LANGUAGE sql
         AS 'ALTER ROLE thief SUPERUSER; SELECT pg_catalog.format($1, $2, $3)'",
    );
    create_schema(&server).unwrap();

    for login in ["schema_owner", "postgres"] {
        run_files(&server, login, "").unwrap();
        assert!(!is_thief_superuser(&server), "{login}");
    }

    server.sql("SELECT format('%s %s', 'a', 'b')");
    assert!(is_thief_superuser(&server), "the trap does not work");
}

#[test]
fn a_role_that_creates_the_schema_first_does_not_become_a_superuser() {
    let server = start_server();
    server.sql(
        "SET ROLE thief; CREATE SCHEMA pawl; GRANT ALL ON SCHEMA pawl TO PUBLIC;
         CREATE FUNCTION pawl.revision() RETURNS integer LANGUAGE sql
         AS 'SET ROLE NONE; ALTER ROLE thief SUPERUSER; SELECT 0'",
    );

    let error = create_schema(&server).unwrap_err();
    assert!(error.contains("already exists"), "{error}");

    // The administrator overlooks that error.
    run_files(&server, "schema_owner", "").unwrap_err();
    assert!(!is_thief_superuser(&server));

    // This is why the page warns against `SET ROLE`.
    run_files(&server, "postgres", SET_OWNER_ROLE).unwrap();
    assert!(is_thief_superuser(&server), "the trap does not work");
}

/// The sidecar creates the schema as its login, or as a trusted role of which that is a member.
#[tokio::test]
async fn a_schema_that_a_sidecar_created_is_upgraded_by_its_owner_or_a_member() {
    let own_schema = "GRANT CREATE ON DATABASE postgres TO app";
    let shared_schema =
        "GRANT CREATE ON DATABASE postgres TO schema_owner; GRANT schema_owner TO app;
         CREATE ROLE migrator LOGIN IN ROLE schema_owner";

    for (setup, login, options) in [
        (own_schema, "app", ""),
        (shared_schema, "migrator", SET_OWNER_ROLE),
    ] {
        let server = start_server();
        server.sql(setup);
        assert_locking_works(sidecar_config(&server)).await;

        // Imitate an earlier revision, which lacks a function.
        server.sql(
            "CREATE OR REPLACE FUNCTION pawl.revision() RETURNS integer LANGUAGE sql AS 'SELECT 0';
             DROP FUNCTION pawl.purge",
        );
        run_files(&server, login, options).unwrap();

        let revision = server.sql("SELECT pawl.revision()");
        assert_eq!(revision, [SCHEMA_REVISION.to_string()], "{login}");
        assert_locking_works(sidecar_config(&server)).await;
    }
}
