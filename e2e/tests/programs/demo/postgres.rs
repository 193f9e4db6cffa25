//! Tests of the bank with its data in Postgres.

use pawl_demo::store::StoreError;
use pawl_e2e::server::{
    certs::CertificateAuthority,
    postgres::{PostgresOptions, PostgresServer},
};
use pawl_fixtures::demo::{
    demo_command, run_to_completion,
    store_checks::{check_store, open_store},
};

/// Starts a server that has the role `bank`.
pub(super) fn start_server(options: PostgresOptions) -> PostgresServer {
    let server = PostgresServer::start(options);
    server.sql("CREATE ROLE bank LOGIN SUPERUSER");
    server
}

pub(super) fn url(server: &PostgresServer, sslmode: &str) -> String {
    let port = server.port();
    format!("postgres://bank@127.0.0.1:{port}/postgres?sslmode={sslmode}")
}

#[tokio::test]
async fn postgres_passes_the_store_checks() {
    let server = start_server(PostgresOptions::default());
    check_store(&url(&server, "disable")).await;
}

#[tokio::test]
async fn a_tls_connection_to_postgres_needs_a_trusted_certificate() {
    let authority = CertificateAuthority::new("bank");
    let server = start_server(PostgresOptions {
        tls: Some((authority.issue(&["127.0.0.1"]), authority.certificate())),
        // The first line is for the test's own psql.
        hba: "host all postgres 127.0.0.1/32 trust\nhostssl all bank 127.0.0.1/32 trust".to_owned(),
        ..PostgresOptions::default()
    });
    let certificate = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&certificate, authority.certificate()).unwrap();

    let trusted = Some(certificate.path());
    let store = open_store(&url(&server, "require"), trusted).await.unwrap();
    assert_eq!(store.open_account("tls", 5).await.unwrap().balance, 5);

    for (mode, ca_file) in [("require", None), ("prefer", None), ("disable", trusted)] {
        let error = open_store(&url(&server, mode), ca_file)
            .await
            .err()
            .unwrap();
        assert!(
            matches!(error, StoreError::Unreachable(_)),
            "{mode}: {error}"
        );
    }
}

#[tokio::test]
async fn a_bank_and_a_race_run_on_postgres() {
    let server = start_server(PostgresOptions::default());
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("out");
    let mut command = demo_command(&[
        "race",
        "--replicas",
        "3",
        "--store",
        &url(&server, "disable"),
    ]);
    command.args(["--out", out.to_str().unwrap()]);

    let output = run_to_completion(command).await;
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "{stdout}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(
        stdout.contains("Optimistic") && stdout.contains("PASSED"),
        "{stdout}"
    );
}
