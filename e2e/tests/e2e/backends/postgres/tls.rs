//! Credentials and TLS: what is wrong is told without a secret, and nothing falls back to plain text.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use pawl_backends::postgres::{
    Credentials, Postgres, PostgresConfig, PostgresMode, SchemaName, grants_sql,
};
use pawl_e2e::server::{
    certs::{Authority, Identity},
    postgres::{PostgresOptions, PostgresServer},
};
use pawl_kit::secrets::SecretDir;
use pawl_lock::{
    Backend,
    backend::{AcquireResponse, ErrorCategory},
};
use tokio::time::{Instant, sleep};

use crate::backends::postgres::helpers::*;

/// A user, a password, a database that is not there: an error that only a change of configuration mends.
#[tokio::test]
async fn wrong_credentials_are_reported_without_their_text() {
    let server = PostgresServer::start(PostgresOptions {
        hba: "host all postgres 127.0.0.1/32 trust\nhost all all all scram-sha-256".to_owned(),
        ..PostgresOptions::default()
    });
    server.sql("CREATE ROLE app LOGIN PASSWORD 'first'; GRANT CREATE ON DATABASE postgres TO app");
    let url = server.url();
    for (config, code) in [
        (
            as_user(at(&url, PostgresMode::Row), "app", "hunter2"),
            "28P01",
        ),
        (
            as_user(at(&url, PostgresMode::Row), "nobody", "hunter2"),
            "28P01",
        ),
        (at(&format!("{url}2"), PostgresMode::Row), "3D000"),
    ] {
        let error = fails(config, ErrorCategory::Config).await;
        // The server's own words stand beside the code.
        let said = if code == "3D000" {
            "does not exist"
        } else {
            "authentication failed"
        };
        let message = error.to_string();
        assert!(
            message.contains(&format!("(SQLSTATE {code}: ")),
            "{message}"
        );
        assert!(message.contains(said), "{message}");
        let shown = format!("{error} {error:?}");
        assert!(!shown.contains("hunter2"), "{shown}");
    }
    let mut unnamed = at(&url, PostgresMode::Row);
    unnamed.credentials = Arc::new(|| Ok(Credentials::default()));
    fails(unnamed, ErrorCategory::Config).await;
}

/// A password that changed is read at the next connect; who is connected stays so.
#[tokio::test]
async fn a_rotated_password_is_read_again() {
    let server = PostgresServer::start(PostgresOptions {
        hba: "host all postgres 127.0.0.1/32 trust\nhost all all all scram-sha-256".to_owned(),
        ..PostgresOptions::default()
    });
    server.sql("CREATE ROLE app LOGIN PASSWORD 'first'; GRANT CREATE ON DATABASE postgres TO app");
    let password = Arc::new(Mutex::new("first"));
    let mut config = at(&server.url(), PostgresMode::Advisory);
    let file = Arc::clone(&password);
    config.credentials = Arc::new(move || {
        Ok(Credentials {
            username: Some("app".to_owned()),
            password: Some((*file.lock().unwrap()).to_owned()),
        })
    });
    let backend = Postgres::new(config);
    take(&backend, &attempt("before")).await;
    server.sql("ALTER ROLE app PASSWORD 'second'");
    take(&backend, &attempt("still")).await;
    *password.lock().unwrap() = "second";
    server.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'");
    let start = Instant::now();
    while !matches!(
        backend.acquire(&attempt("after")).await,
        Ok(AcquireResponse::Granted(_))
    ) {
        assert!(start.elapsed() < PATIENCE, "the new password is not read");
        sleep(Duration::from_millis(10)).await;
    }
}

fn with_tls(mut config: PostgresConfig, client: Arc<rustls::ClientConfig>) -> PostgresConfig {
    config.tls = Some(Arc::new(move || Ok((*client).clone())));
    config
}

fn tls_server(authority: &Authority, server: Identity, hba: &str) -> PostgresServer {
    PostgresServer::start(PostgresOptions {
        tls: Some((server, authority.certificate())),
        // The first line is for the test's own psql.
        hba: format!("host all postgres 127.0.0.1/32 trust\n{hba}"),
        ..PostgresOptions::default()
    })
}

fn authority() -> (Authority, Identity) {
    let authority = Authority::new("Test");
    let server = authority.issue(&["127.0.0.1"], false);
    (authority, server)
}

/// TLS verified in full, with a password bound to the channel, and with a client certificate alone.
#[tokio::test]
async fn tls_works_with_passwords_and_certificates() {
    let (pki, identity) = authority();
    let server = tls_server(
        &pki,
        identity,
        "hostssl all app all scram-sha-256\nhostssl all robot all cert",
    );
    server.sql("CREATE ROLE app LOGIN PASSWORD 'secret'; CREATE ROLE robot LOGIN");
    server.sql("GRANT CREATE ON DATABASE postgres TO app");
    let url = server.url();
    for mode in MODES {
        works(with_tls(
            as_user(at(&url, mode), "app", "secret"),
            pki.client(None),
        ))
        .await;
    }
    let backend = Postgres::new(with_tls(
        as_user(at(&url, PostgresMode::Advisory), "app", "secret"),
        pki.client(None),
    ));
    take(&backend, &attempt("k")).await;
    let encrypted =
        "SELECT s.ssl FROM pg_stat_ssl s JOIN pg_stat_activity USING (pid) WHERE usename = 'app'";
    assert_eq!(server.sql(encrypted), ["t"]);
    for statement in grants_sql(&SchemaName::default(), "robot").lines() {
        server.sql(statement);
    }
    let robot = pki.client(Some(&pki.issue(&["robot"], false)));
    works(with_tls(
        as_user(at(&url, PostgresMode::Advisory), "robot", ""),
        robot,
    ))
    .await;
    // Without its certificate, and in plain text, it is refused.
    fails(
        with_tls(
            as_user(at(&url, PostgresMode::Row), "robot", ""),
            pki.client(None),
        ),
        ErrorCategory::Config,
    )
    .await;
    let error = fails(
        as_user(at(&url, PostgresMode::Row), "app", "secret"),
        ErrorCategory::Config,
    )
    .await;
    assert!(
        error.to_string().contains("set the policy's tls"),
        "{error}"
    );
}

/// N4: a server that speaks no TLS, and a missing file: never in plain text.
#[tokio::test]
async fn a_server_without_tls_is_not_used() {
    let (pki, _) = authority();
    let client = || pki.client(None);
    let plain = PostgresServer::start(PostgresOptions::default());
    let error = fails(
        with_tls(at(&plain.url(), PostgresMode::Row), client()),
        ErrorCategory::Tls,
    )
    .await;
    assert!(error.to_string().contains("does not speak TLS"), "{error}");
    let mut unreadable = at(&plain.url(), PostgresMode::Row);
    unreadable.tls = Some(Arc::new(|| Err("ca.crt: not found".into())));
    let error = fails(unreadable, ErrorCategory::Tls).await;
    assert!(error.to_string().contains("ca.crt"), "{error}");
    assert!(
        plain
            .sql("SELECT nspname FROM pg_namespace WHERE nspname = 'pawl'")
            .is_empty()
    );
}

/// Authorities that were swapped in the file are used at once, however long the pause between the attempts has become.
#[tokio::test]
async fn a_swapped_authority_is_read_again() {
    let ((pki, identity), (stranger, _)) = (authority(), authority());
    let server = tls_server(&pki, identity, "");
    let file = Arc::new(Mutex::new(stranger.client(None)));
    let mut config = at(&server.url(), PostgresMode::Advisory);
    let read = Arc::clone(&file);
    config.tls = Some(Arc::new(move || Ok((**read.lock().unwrap()).clone())));
    let dir = tempfile::tempdir().unwrap();
    let secrets = SecretDir::new(dir.path());
    std::fs::create_dir(dir.path().join("p")).unwrap();
    config.files = Arc::new(move || Some(secrets.load("p").ok()?.fingerprint()));
    let backend = Postgres::new(config);
    let error = backend
        .acquire(&attempt("k"))
        .await
        .expect_err("it is a stranger");
    assert_eq!(error.category(), ErrorCategory::Tls, "{error}");
    sleep(Duration::from_secs(10)).await;
    *file.lock().unwrap() = pki.client(None);
    std::fs::write(dir.path().join("p/ca.crt"), "another").unwrap();
    let start = Instant::now();
    while !matches!(
        backend.acquire(&attempt("k")).await,
        Ok(AcquireResponse::Granted(_))
    ) {
        assert!(
            start.elapsed() < Duration::from_secs(2),
            "the new authority is not read"
        );
        sleep(Duration::from_millis(10)).await;
    }
}
