//! Tests that the installation lets those roles read the schema that could dump the database
//! before it, and no others.

use pawl_backends::postgres::{PostgresMode, SchemaName, schema_sql};
use pawl_e2e::server::postgres::{PostgresOptions, PostgresServer};

use super::fixture::{as_user, config_at, open_backend};

/// The second role's name needs quotes.
const ROLES: &str = r#"
    CREATE ROLE app LOGIN; CREATE ROLE "back""up; %s" LOGIN; CREATE ROLE analyst LOGIN;
    CREATE ROLE db_owner LOGIN; ALTER DATABASE postgres OWNER TO db_owner;
    CREATE ROLE locks LOGIN; GRANT CREATE ON DATABASE postgres TO locks;
    REVOKE CREATE ON SCHEMA public FROM PUBLIC; GRANT CREATE ON SCHEMA public TO app;"#;
const BACKUP: &str = r#"back"up; %s"#;

/// Lists the other roles that have any right on the schema or on one of its tables.
const GRANTEES: &str = r#"
    SELECT DISTINCT coalesce(r.rolname, 'PUBLIC') COLLATE "C" FROM (
      SELECT nspacl FROM pg_namespace WHERE nspname = 'pawl'
      UNION ALL SELECT relacl FROM pg_class WHERE relnamespace = 'pawl'::regnamespace
    ) l (acl), aclexplode(l.acl) a LEFT JOIN pg_roles r ON r.oid = a.grantee
    WHERE a.grantee <> 'locks'::regrole ORDER BY 1"#;

/// Starts a server, and runs `setup`, in which `BACKUP` stands for that role.
fn start_server(setup: &str) -> PostgresServer {
    let server = PostgresServer::start(PostgresOptions::default());
    server.sql(ROLES);
    server.sql(&setup.replace("BACKUP", r#""back""up; %s""#));
    server
}

/// Lets a new sidecar with the login `locks` install or upgrade the schema.
async fn connect_sidecar(server: &PostgresServer) {
    let config = as_user(config_at(&server.url(), PostgresMode::Row), "locks", "");
    open_backend(config).backend.check().await.unwrap();
}

fn dump_as(server: &PostgresServer, login: &str) {
    let options = ["--username", login, "--no-sync", "--file=/dev/null"];
    server.run_client("pg_dump", "postgres", &options);
}

#[tokio::test]
async fn whoever_may_read_every_other_table_can_still_dump() {
    let server = start_server(
        "CREATE EXTENSION citext; CREATE TABLE of_extension (); GRANT SELECT ON of_extension TO PUBLIC;
         ALTER EXTENSION citext ADD TABLE of_extension;
         SET ROLE app; CREATE TABLE orders (); CREATE TABLE people (); CREATE VIEW private AS SELECT 1;
         GRANT SELECT ON orders, people TO BACKUP;
         GRANT SELECT ON orders TO analyst; GRANT INSERT ON people TO analyst;
         ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO analyst",
    );
    connect_sidecar(&server).await;

    dump_as(&server, "app");
    dump_as(&server, BACKUP);
    assert_eq!(server.sql(GRANTEES), ["app", BACKUP, "db_owner"]);

    let write = server.try_sql("SET ROLE app; DELETE FROM pawl.locks");
    assert!(write.unwrap_err().contains("permission denied"));
}

/// Teams that share a database are kept apart by their schemas.
#[tokio::test]
async fn the_owner_of_another_schema_of_locks_gets_no_rights() {
    let server = start_server("GRANT CREATE ON DATABASE postgres TO app");
    let other_schema = schema_sql(&SchemaName::default()).replace("\"pawl\"", "\"team\"");
    server.sql(&format!("SET ROLE app; {other_schema}"));

    connect_sidecar(&server).await;

    assert_eq!(server.sql(GRANTEES), ["db_owner"]);
}

#[tokio::test]
async fn rights_through_public_do_not_count() {
    let server =
        start_server("SET ROLE app; CREATE TABLE orders (); GRANT SELECT ON orders TO PUBLIC");
    connect_sidecar(&server).await;

    assert_eq!(server.sql(GRANTEES), ["app", "db_owner"]);
}

#[tokio::test]
async fn without_other_tables_the_default_privileges_decide() {
    for (setup, expected) in [
        ("", &["db_owner"][..]),
        (
            "SET ROLE app; ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT ON TABLES TO BACKUP, PUBLIC",
            &["app", BACKUP, "db_owner"],
        ),
        // The analyst will read the tables of only one schema.
        (
            "CREATE SCHEMA reports AUTHORIZATION app; SET ROLE app;
             ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO BACKUP;
             ALTER DEFAULT PRIVILEGES IN SCHEMA reports GRANT SELECT ON TABLES TO analyst",
            &["app", BACKUP, "db_owner"],
        ),
        // Any role can set default privileges, even if it cannot create a table.
        (
            "SET ROLE analyst; ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO BACKUP",
            &["db_owner"],
        ),
    ] {
        let server = start_server(setup);
        connect_sidecar(&server).await;

        assert_eq!(server.sql(GRANTEES), expected, "{setup}");
        for login in expected {
            dump_as(&server, login);
        }
    }
}

#[tokio::test]
async fn a_revoked_grant_is_not_restored() {
    let server = start_server("SET ROLE app; CREATE TABLE orders ()");
    connect_sidecar(&server).await;
    assert_eq!(server.sql(GRANTEES), ["app", "db_owner"]);
    server.sql(
        "REVOKE ALL ON SCHEMA pawl FROM app, db_owner;
         REVOKE ALL ON ALL TABLES IN SCHEMA pawl FROM app, db_owner",
    );

    // Each of these runs the SQL files again.
    for change in [
        "CREATE OR REPLACE FUNCTION pawl.revision() RETURNS integer LANGUAGE sql AS 'SELECT 1'",
        "TRUNCATE pawl.origin, pawl.epochs, pawl.canaries",
        &format!("SET ROLE locks; {}", schema_sql(&SchemaName::default())),
    ] {
        server.sql(change);
        connect_sidecar(&server).await;
        assert_eq!(server.sql(GRANTEES), [""; 0]);
    }
}

/// Only an installation by hand accepts a schema that has other tables.
#[test]
fn other_tables_in_the_schema_are_not_granted() {
    let server = start_server("SET ROLE locks; CREATE SCHEMA pawl; CREATE TABLE pawl.private ()");
    server.sql(&format!(
        "SET ROLE locks; {}",
        schema_sql(&SchemaName::default())
    ));

    server.sql("SET ROLE db_owner; SELECT FROM pawl.locks");
    let read = server.try_sql("SET ROLE db_owner; SELECT FROM pawl.private");
    assert!(read.unwrap_err().contains("permission denied"));
}
