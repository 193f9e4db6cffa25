//! Tests that the connection strings of other clients keep their meaning in `--backend`.

use pawl_e2e::server::{
    certs::CertificateAuthority,
    postgres::{PostgresOptions, PostgresServer},
    redis::{RedisOptions, RedisServer},
};
use pawl_fixtures::cli::{CliFixture, EXIT_BUSY, EXIT_UNAVAILABLE, EXIT_USAGE, TestProcess};

/// Starts a server on which the role `app` needs the password `s3cret`, except for the database
/// `postgres`, and for `template1`, which needs a client certificate.
fn start_postgres(options: PostgresOptions) -> PostgresServer {
    let server = PostgresServer::start(PostgresOptions {
        hba: "host postgres all all trust\nhostssl template1 all all trust clientcert=verify-ca\n\
              host all all all scram-sha-256\nlocal all all trust"
            .into(),
        ..options
    });
    server.sql("CREATE ROLE app SUPERUSER LOGIN PASSWORD 's3cret'");
    server.sql("CREATE DATABASE \"shop.prod\"");
    server
}

/// Takes a lock at `url`, with these variables.
fn lock(fixture: &CliFixture, variables: &str, url: &str) -> TestProcess {
    fixture.shell(&format!(
        "{variables} PAWL_BACKEND='{url}' pawl run --connect 0 k true"
    ))
}

#[test]
fn what_psql_accepts_works_too() {
    let fixture = CliFixture::new("");
    let authority = CertificateAuthority::new("ours");
    // As large as the bundle of Amazon RDS.
    fixture.write("ca.crt", &authority.certificate().repeat(300));
    authority.issue(&["app"]).write(&fixture.path(""), "client");

    // The server's user must be able to create its socket.
    let sockets = tempfile::tempdir().unwrap();
    let directory = format!("{}/project:region:instance", sockets.path().display());
    let prepare =
        format!("chmod 600 client.key; mkdir {directory}; chmod 777 {directory} {directory}/..");
    fixture.shell(&prepare).assert_exit(0);
    let server = start_postgres(PostgresOptions {
        tls: Some((authority.issue(&["127.0.0.1"]), authority.certificate())),
        settings: vec![("unix_socket_directories", directory.clone())],
        ..PostgresOptions::default()
    });

    let port = server.port();
    let base = format!("postgresql://app:s3cret@127.0.0.1:{port}/shop.prod");
    let bare = format!("postgres://127.0.0.1:{port}/shop.prod");
    for (variables, url) in [
        (
            "",
            format!("{base}?sslmode=require&channel_binding=require&sslrootcert=ca.crt"),
        ),
        (
            "",
            format!("{base}?sslrootcert=ca.crt&sslcert=client.crt&sslkey=client.key"),
        ),
        (
            "",
            format!("{base}?connect_timeout=5&application_name=a&target_session_attrs=read-write"),
        ),
        (
            "",
            format!("postgres://app@/shop.prod?host={directory}&port={port}&sslmode=require"),
        ),
        (
            "",
            format!(
                "postgres://?host=127.0.0.1&port={port}&dbname=shop.prod&user=app&password=s3cret"
            ),
        ),
        (
            "PGSSLROOTCERT=ca.crt PGSSLCERT=client.crt PGSSLKEY=client.key",
            base.replace("shop.prod", "template1"),
        ),
        ("PGSSLMODE=verify-full PGSSLROOTCERT=ca.crt", base.clone()),
        (
            "PGUSER=app PGPASSWORD=s3cret PGPORT=1 PGDATABASE=none",
            bare.clone(),
        ),
        ("PGUSER=app PGPASSWORD=s3cret PGHOST=127.0.0.1", bare),
    ] {
        let psql = format!("{variables} psql -Xw '{url}' -c ''");
        fixture.shell(&psql).assert_exit(0);
        lock(&fixture, variables, &url).assert_exit(0);
    }
}

#[test]
fn no_password_goes_to_a_server_that_it_is_not_meant_for() {
    let fixture = CliFixture::new("");
    let server = start_postgres(PostgresOptions::default());
    let url = format!("postgres://app@127.0.0.1:{}/shop.prod", server.port());

    for (variables, expected) in [
        ("PGPASSWORD=s3cret PGSSLMODE=require", "does not use TLS"),
        ("PGPASSWORD=s3cret PGHOST=other", "requires a password"),
        ("", "requires a password"),
    ] {
        lock(&fixture, variables, &url).assert_exit_with(EXIT_UNAVAILABLE, expected);
    }

    // This address reaches the same server, but does not count as the loopback.
    let remote = url.replace("127.0.0.1", "0.0.0.0");
    lock(&fixture, "PGPASSWORD=s3cret", &remote)
        .assert_exit_with(EXIT_UNAVAILABLE, "sslmode=disable");
    lock(&fixture, "PGPASSWORD=s3cret PGSSLMODE=disable", &remote).assert_exit(0);

    // The password is not in the argument, and the command keeps it.
    fixture
        .shell(&format!(
            "PGPASSWORD=s3cret pawl run --backend {url} k printenv PGPASSWORD"
        ))
        .assert_exit_with(0, "s3cret");
}

#[test]
fn prismas_url_shares_its_locks_and_leaves_the_applications_schema_alone() {
    let fixture = CliFixture::new("");
    let server = PostgresServer::start(PostgresOptions::default());
    server.sql("CREATE TABLE orders (id int)");
    let url = server.url().replace("://", "://postgres@");

    let prisma = format!("--backend {url}?schema=public&pgbouncer=true&connection_limit=1");
    let _holder = fixture.start_holder(&format!("{prisma} k"), "");
    let sqlalchemy = url.replace("postgres://", "postgresql+psycopg2://");
    fixture
        .run(&format!("-n --backend {sqlalchemy} k"), "true")
        .assert_exit(EXIT_BUSY);

    lock(&fixture, "PAWL_SET=backend.postgres.schema=public", &url).assert_exit_with(
        EXIT_UNAVAILABLE,
        "contains other tables, such as \"orders\"",
    );
    let tables = server.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'public'");
    assert_eq!(tables, ["orders"]);
}

/// The certificates of Cloud SQL have only a common name, which is not a host name.
#[test]
fn a_certificate_without_a_host_name_needs_its_authority_and_an_explicit_request() {
    let fixture = CliFixture::new("");
    let authority = CertificateAuthority::new("ours");
    fixture.write("ca.crt", &authority.certificate());
    fixture.write(
        "other.crt",
        &CertificateAuthority::new("other").certificate(),
    );
    let identity = authority.issue_client("project:instance", "Google");

    let postgres = PostgresServer::start(PostgresOptions {
        tls: Some((identity.clone(), authority.certificate())),
        ..PostgresOptions::default()
    });
    let redis = RedisServer::start(RedisOptions {
        tls: Some((None, identity)),
        ..RedisOptions::default()
    });
    let postgres_url = postgres.url().replace("://", "://postgres@");

    // The system trusts the authority, which must not matter in any of these cases.
    let lock = |url: String| lock(&fixture, "SSL_CERT_FILE=ca.crt", &url);
    for (url, any_name, file) in [
        (&postgres_url, "sslmode=verify-ca", "sslrootcert"),
        (&redis.tls_url(), "ssl_check_hostname=false", "ssl_ca_certs"),
    ] {
        lock(format!("{url}?{any_name}&{file}=ca.crt")).assert_exit(0);

        for (query, reason) in [
            (format!("{any_name}&{file}=other.crt"), "unknown CA"),
            (format!("{file}=ca.crt"), "common name"),
            (any_name.to_owned(), "common name"),
        ] {
            lock(format!("{url}?{query}")).assert_exit_with(EXIT_UNAVAILABLE, reason);
        }
    }

    // This server trusts its clients, so it proves nothing about itself.
    let query = "sslmode=verify-ca&sslrootcert=ca.crt&channel_binding=require";
    lock(format!("{postgres_url}?{query}")).assert_exit_with(EXIT_UNAVAILABLE, "channel binding");
}

#[test]
fn all_spellings_of_a_redis_database_share_its_locks() {
    let fixture = CliFixture::new("");
    let socket = fixture.path("redis.sock").display().to_string();
    let redis = RedisServer::start(RedisOptions {
        directives: vec![format!("unixsocket {socket}")],
        ..RedisOptions::default()
    });
    let url = redis.url();
    let _holder = fixture.start_holder(&format!("--backend {url}/1 k"), "");

    for (other, code) in [
        (format!("{url}?db=1&socket_timeout=5"), EXIT_BUSY),
        (format!("{}/1", url.replace("redis", "valkey")), EXIT_BUSY),
        (format!("unix://{socket}?db=1"), EXIT_BUSY),
        (format!("unix://{socket}"), 0),
    ] {
        fixture
            .run(&format!("-n --backend {other} k"), "true")
            .assert_exit(code);
    }
}

#[test]
fn an_endpoint_in_the_environment_follows_the_rules_of_the_field() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    for endpoint in ["http://ann:hunter2@127.0.0.1:1", "minio 9000"] {
        let line = format!("AWS_ENDPOINT_URL='{endpoint}' pawl run --backend s3://locks k true");
        let mut run = fixture.shell(&line);
        run.assert_exit_with(EXIT_USAGE, "AWS_ENDPOINT_URL");
        assert!(!run.output().contains("hunter2"), "{}", run.output());
    }
}

#[test]
fn a_refused_login_is_printed_once_despite_quiet_and_is_retried() {
    let fixture = CliFixture::new("");
    let redis = RedisServer::start(RedisOptions::default());
    let url = redis.url().replace("://", "://app:s3cret@");

    let mut run = fixture.shell(&format!(
        "PAWL_BACKEND={url} exec pawl run -q --once-per day -w 1h k true"
    ));
    run.wait_for_output("retrying: ");

    redis.run::<()>(&[
        "ACL", "SETUSER", "app", "on", ">s3cret", "~*", "&*", "+@all",
    ]);
    let output = run.assert_exit(0);
    assert_eq!(output.lines().count(), 1, "{output}");
}
