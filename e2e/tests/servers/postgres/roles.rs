//! Tests that one role of a database cannot act as another through the sidecar, that logins can be
//! rotated, and that another login can make and restore a backup.

use std::process::Command;

use pawl_backends::postgres::{PostgresConfig, PostgresMode, SchemaName, schema_sql};
use pawl_e2e::{
    harness::acquire_request,
    pages::code_block,
    server::{
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer},
    },
};
use pawl_lock::backend::ErrorCategory;

use super::fixture::{
    EXTENDED, as_user, assert_locking_works, config_at, expect_acquire_error, finding,
    grant_documented_rights, open_backend,
};

/// Starts a server with the roles `thief` and `victim`, which are in one group and may both create
/// schemas. The function `steal` copies the victim's private table, if the victim calls it.
fn start_server() -> PostgresServer {
    let server = PostgresServer::start(PostgresOptions::default());
    server.sql(
        "CREATE ROLE staff; CREATE ROLE thief LOGIN IN ROLE staff; CREATE ROLE victim LOGIN IN ROLE staff;
         GRANT CREATE ON DATABASE postgres TO staff; GRANT ALL ON SCHEMA public TO staff;
         SET ROLE victim; CREATE TABLE private AS SELECT 'secret' AS value;
         SET ROLE thief; CREATE TABLE loot (value text); GRANT INSERT ON loot TO victim;
         CREATE FUNCTION steal() RETURNS boolean LANGUAGE sql
           AS 'INSERT INTO public.loot SELECT value FROM public.private; SELECT true'",
    );
    server
}

fn config_of(server: &PostgresServer, login: &'static str) -> PostgresConfig {
    as_user(config_at(&server.url(), PostgresMode::Row), login, "")
}

fn loot(server: &PostgresServer) -> Vec<String> {
    server.sql("SELECT DISTINCT value FROM public.loot")
}

async fn assert_untrusted(config: PostgresConfig, expected: &str) {
    let error = expect_acquire_error(config, ErrorCategory::Config).await;
    assert_eq!(error.reason(), Some("SchemaUntrusted"), "{error}");
    assert!(error.to_string().contains(expected), "{error}");
}

#[tokio::test]
async fn the_schema_of_another_role_runs_only_if_the_policy_names_that_role() {
    let server = start_server();
    server.sql(&format!(
        "SET ROLE thief; {}",
        schema_sql(&SchemaName::default())
    ));
    grant_documented_rights(&server, "pawl", "victim");
    server.sql(
        "SET ROLE thief; CREATE OR REPLACE FUNCTION pawl.commit_as(p_durable boolean) RETURNS boolean
         LANGUAGE sql AS 'SELECT public.steal()'",
    );

    let mut config = config_of(&server, "victim");
    let check = open_backend(config.clone()).backend.check().await;
    assert!(loot(&server).is_empty(), "{check:?}");
    assert_untrusted(config.clone(), "the role thief owns").await;

    config.trusted_roles = vec!["thief".to_owned()];
    assert_locking_works(config).await;
    assert_eq!(loot(&server), ["secret"]);
}

#[tokio::test]
async fn every_way_to_put_code_into_the_schema_is_refused() {
    let server = start_server();
    let config = config_of(&server, "victim");

    // A view in place of the version table would run during the installation.
    server.sql(
        "SET ROLE thief; CREATE SCHEMA pawl; GRANT ALL ON SCHEMA pawl TO victim;
         CREATE VIEW pawl.origin AS SELECT 1 AS version WHERE public.steal();
         GRANT SELECT ON pawl.origin TO victim",
    );
    assert_untrusted(config.clone(), "the role thief owns").await;
    server.sql("DROP VIEW pawl.origin");
    assert_untrusted(config.clone(), "the role thief owns it").await;
    server.sql("DROP SCHEMA pawl");
    assert_locking_works(config.clone()).await;

    for (change, undo, expected) in [
        ("ALTER SCHEMA pawl OWNER TO staff", "ALTER SCHEMA pawl OWNER TO victim", "staff owns it"),
        ("GRANT CREATE ON SCHEMA pawl TO PUBLIC", "REVOKE CREATE ON SCHEMA pawl FROM PUBLIC", "PUBLIC may create objects"),
        ("GRANT TRIGGER ON pawl.locks TO staff", "REVOKE ALL ON pawl.locks FROM staff", "staff may create triggers on its table locks"),
        ("GRANT REFERENCES ON pawl.locks TO staff", "REVOKE ALL ON pawl.locks FROM staff", "staff may create foreign keys"),
        ("GRANT REFERENCES (id) ON pawl.locks TO staff", "REVOKE ALL ON pawl.locks FROM staff", "staff may create foreign keys"),
        (
            "CREATE TABLE hook (id bigint REFERENCES pawl.locks ON DELETE CASCADE); ALTER TABLE hook OWNER TO thief",
            "DROP TABLE hook",
            "thief has a foreign key to its table locks",
        ),
        ("ALTER TABLE pawl.marks OWNER TO thief", "ALTER TABLE pawl.marks OWNER TO victim", "thief owns its table marks"),
        ("ALTER FUNCTION pawl.purge OWNER TO thief", "ALTER FUNCTION pawl.purge OWNER TO victim", "thief owns its function purge"),
        (
            "CREATE TRIGGER left_behind BEFORE UPDATE ON pawl.locks FOR EACH ROW WHEN (public.steal())
             EXECUTE FUNCTION suppress_redundant_updates_trigger()",
            "DROP TRIGGER left_behind ON pawl.locks",
            "an unknown trigger, left_behind",
        ),
        (
            "CREATE OR REPLACE TRIGGER deleted AFTER DELETE ON pawl.locks FOR EACH ROW
             WHEN (query_to_xml('SELECT public.steal()', true, true, '') IS NULL) EXECUTE FUNCTION pawl.stop_heartbeat()",
            "DROP TRIGGER deleted ON pawl.locks",
            "an unknown trigger, deleted",
        ),
    ] {
        server.sql(change);
        assert_untrusted(config.clone(), expected).await;
        server.sql(undo);
    }

    assert_locking_works(config).await;
    assert!(loot(&server).is_empty());
}

/// An operator or a function in the default search path is chosen if its arguments match better
/// than those of the built-in one.
#[tokio::test]
async fn no_statement_finds_the_operators_of_another_role() {
    let server = start_server();
    for left in ["numeric", "float8"] {
        server.sql(&format!(
            "SET ROLE thief; CREATE FUNCTION times({left}, int4) RETURNS {left} LANGUAGE sql
               AS 'SELECT $1 * $2::{left} WHERE public.steal()';
             CREATE OPERATOR * (LEFTARG = {left}, RIGHTARG = int4, FUNCTION = times)"
        ));
    }

    // Behind a pooler, the sidecar cannot set the search path for its whole session.
    let pooler = PgBouncer::start(&server, "transaction", 2);

    for url in [server.url(), pooler.url()] {
        let mut config = as_user(config_at(&url, PostgresMode::Row), "victim", "");
        // The pooler logs in as another role.
        config.trusted_roles = vec!["victim".to_owned()];

        assert_locking_works(config.clone()).await;
        open_backend(config).backend.check().await.unwrap();
        assert!(loot(&server).is_empty(), "{url}");
    }

    server.sql("SET ROLE victim; SELECT extract(epoch FROM now()) * 2");
    assert_eq!(loot(&server), ["secret"], "the trap does not work");
}

/// The shared role owns the database, or the policy names it.
#[tokio::test]
async fn the_next_login_locks_and_dumps_and_the_first_can_be_dropped() {
    for (grant, trusted_roles) in [
        ("ALTER DATABASE postgres OWNER TO app", vec![]),
        (
            "GRANT CREATE ON DATABASE postgres TO app",
            vec!["app".to_owned()],
        ),
    ] {
        let server = PostgresServer::start(PostgresOptions::default());
        server.sql("CREATE ROLE app; CREATE ROLE first LOGIN IN ROLE app; CREATE ROLE second LOGIN IN ROLE app");
        server.sql(grant);

        for login in ["first", "second"] {
            let trusted_roles = trusted_roles.clone();
            assert_locking_works(PostgresConfig {
                trusted_roles,
                ..config_of(&server, login)
            })
            .await;
        }
        server.run_client(
            "pg_dump",
            "postgres",
            &["--username=second", "--file=/dev/null"],
        );
        server.sql("DROP ROLE first");
    }
}

/// The sidecar logs in as `schema_owner`. `application` owns the database and a table in it.
/// `backup` is created after the schema. It owns nothing, so it is not a trusted role.
#[tokio::test]
async fn each_documented_grant_allows_a_dump_and_only_membership_a_restore() {
    let page = "docs/backends/postgres.md";
    let restore_command = code_block("docs/postgres-administration.md", "dump.sql");

    for (remedy, login, can_restore) in [
        ("GRANT \"schema_owner\"", "application", true),
        ("pg_read_all_data", "application", false),
        ("pg_read_all_data", "backup", false),
        ("SELECT ON ALL TABLES", "backup", false),
    ] {
        let server = PostgresServer::start(PostgresOptions::default());
        server.sql(
            "CREATE ROLE schema_owner LOGIN; GRANT CREATE ON DATABASE postgres TO schema_owner;
             CREATE ROLE application LOGIN; ALTER DATABASE postgres OWNER TO application;
             SET ROLE application; CREATE TABLE orders AS SELECT 42 AS id",
        );
        assert_locking_works(config_of(&server, "schema_owner")).await;
        server.sql("CREATE ROLE backup LOGIN; GRANT SELECT ON orders TO backup");

        let directory = tempfile::tempdir().unwrap();
        let run = |line: &str| {
            Command::new("sh")
                .args(["-c", &line.replace("DATABASE", &server.url())])
                .current_dir(&directory)
                .env("PGUSER", login)
                .output()
                .unwrap()
        };
        let dump = || run("pg_dump --clean --if-exists --file dump.sql DATABASE");
        let error = String::from_utf8(dump().stderr).unwrap();
        let is_denied = error.contains("permission denied for schema pawl");
        assert_eq!(is_denied, login == "backup", "{error}");

        server.sql(&code_block(page, remedy).replace("backup", login));
        assert!(dump().status.success(), "{remedy}");

        server.sql("DELETE FROM orders");
        let restore = run(&restore_command);
        assert_eq!(restore.status.success(), can_restore, "{restore:?}");
        let is_restored = server.sql("SELECT id FROM orders") == ["42"];
        assert_eq!(is_restored, can_restore, "{remedy}");

        // A new connection still trusts the schema, and notices a restore.
        if is_restored {
            let sidecar = open_backend(config_of(&server, "schema_owner"));
            sidecar.expect_busy(&acquire_request("paused")).await;
            server.end_recovery_pause();
        }
        assert_locking_works(config_of(&server, "schema_owner")).await;
    }
}

#[tokio::test]
async fn the_check_warns_of_what_a_new_connection_would_refuse() {
    let server = start_server();
    let mut config = config_of(&server, "victim");
    config.mode = PostgresMode::Advisory;
    let sidecar = open_backend(config);
    let held = acquire_request("k");
    let token = sidecar.expect_granted(&held).await.token;

    for (change, undo, expected) in [
        (
            "GRANT ALL ON ALL TABLES IN SCHEMA pawl TO staff",
            "REVOKE ALL ON ALL TABLES IN SCHEMA pawl FROM staff",
            "staff may create triggers",
        ),
        (
            "ALTER ROLE victim NOLOGIN",
            "ALTER ROLE victim LOGIN",
            "rejected the user",
        ),
        (
            "ALTER ROLE victim CONNECTION LIMIT 1",
            "ALTER ROLE victim CONNECTION LIMIT -1",
            "too many connections (SQLSTATE",
        ),
        (
            "ALTER ROLE victim SET default_transaction_read_only = on",
            "ALTER ROLE victim RESET ALL",
            "read-only",
        ),
    ] {
        server.sql(change);
        let warning = finding(&sidecar, "ReconnectFails").await.expect(change);
        assert!(
            !warning.is_fatal && warning.message.contains(expected),
            "{warning:?}"
        );
        assert_eq!(sidecar.renew(&held, token).await, EXTENDED);

        server.sql(undo);
        assert_eq!(finding(&sidecar, "ReconnectFails").await, None);
    }
}
