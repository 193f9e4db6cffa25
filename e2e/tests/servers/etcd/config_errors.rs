//! Tests with wrong endpoints, certificates and logins.

use std::{sync::Arc, time::Duration};

use pawl_backends::etcd::EtcdConfig;
use pawl_e2e::server::{
    certs::CertificateAuthority,
    etcd::{EtcdOptions, EtcdServer},
    free_port,
    proxy::TcpProxy,
    redis::{RedisOptions, RedisServer},
};
use pawl_kit::secrets::Fingerprint;
use pawl_lock::backend::{CallOutcome, ErrorCategory};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    task::JoinSet,
    time::{Instant, sleep},
};

use super::fixture::{
    attempt_with_ttl_secs, call_as_root, config, enable_auth, login, spawn_backend,
    spawn_backend_at,
};
use crate::scenarios::slow_handshakes;

/// The error says that the server is not etcd, and the backend does not flood the server with
/// connections.
#[tokio::test]
async fn a_server_that_is_not_etcd_is_reported() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let mut web_server = JoinSet::new();
    web_server.spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let _ = client.read(&mut [0; 1024]).await;
            let response = "HTTP/1.1 200 OK\r\nDate: Fri, 18 Dec 2026 12:00:01 GMT\r\nContent-Length: 5\r\n\r\nhello";
            let _ = client.write_all(response.as_bytes()).await;
        }
    });
    let redis = RedisServer::start(RedisOptions::default());

    // Redis closes the connection without a response, like a proxy whose server is down. The
    // backoff is random, so the limit is loose. Without backoff there would be hundreds of
    // connections.
    for (port, reason, category, max_connections) in [
        (port, Some("UnexpectedResponse"), ErrorCategory::Config, 2),
        (redis.port(), None, ErrorCategory::Unavailable, 20),
    ] {
        let proxy = TcpProxy::start(port).await;
        let url = format!("http://127.0.0.1:{}", proxy.port());
        let sidecar = spawn_backend_at(&url);

        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(1) {
            let error = sidecar.expect_error(&attempt_with_ttl_secs(10)).await;
            assert_eq!(
                (error.reason(), error.category(), error.outcome()),
                (reason, category, CallOutcome::NotApplied),
                "{error}"
            );
            let address = format!("127.0.0.1:{}", proxy.port());
            assert!(error.to_string().contains(&address), "{error}");
            sleep(Duration::from_millis(2)).await;
        }

        let accepted = proxy.accepted_count();
        assert!(
            (1..=max_connections).contains(&accepted),
            "{accepted} connections"
        );
    }

    let closed = spawn_backend_at(format!("http://127.0.0.1:{}", free_port()));
    let error = closed.expect_error(&attempt_with_ttl_secs(10)).await;
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Connection, CallOutcome::NotApplied)
    );
}

/// If the first endpoint is unreachable, the backend uses the next one.
#[tokio::test]
async fn the_next_endpoint_is_used_if_the_first_is_down() {
    let server = EtcdServer::start();
    let mut config = config(format!("http://127.0.0.1:{}", free_port()));
    config.endpoints.push(server.url());

    // The server may still be electing its leader.
    spawn_backend(config)
        .acquire_until_granted(&attempt_with_ttl_secs(10))
        .await;
}

/// A missing login, a wrong password and a user without permissions each get their own error. The
/// correct login works.
#[tokio::test]
async fn a_wrong_login_is_refused_with_its_reason() {
    let server = EtcdServer::start();
    enable_auth(&server).await;
    let spawn_with_login = |login: Option<_>| {
        spawn_backend(EtcdConfig {
            login: Arc::new(move || Ok(login.clone())),
            ..config(server.url())
        })
    };

    for (invalid_login, expected) in [
        (None, "requires authentication"),
        (Some(login("app", "wrong")), "rejected the credentials"),
        (Some(login("other", "o")), "denied access"),
    ] {
        let error = spawn_with_login(invalid_login)
            .expect_error(&attempt_with_ttl_secs(10))
            .await;
        assert_eq!(error.category(), ErrorCategory::Config, "{error}");
        assert!(error.to_string().contains(expected), "{error}");
    }

    let app = spawn_with_login(Some(login("app", "a")));
    let hold = attempt_with_ttl_secs(10);
    let granted = app.expect_granted(&hold).await;

    // Changing the roles invalidates the auth token, so the backend has to log in again.
    call_as_root(&server, "auth/role/add", &json!({"name": "late"})).await;
    app.expect_released(&hold, granted.token).await;
    app.expect_granted(&attempt_with_ttl_secs(10)).await;
}

/// TLS works with a client certificate. If the certificate is missing, or only one side uses TLS,
/// the error says so.
#[tokio::test]
async fn tls_needs_the_right_certificates() {
    let server = EtcdServer::start_with(EtcdOptions {
        tls: true,
        ..EtcdOptions::default()
    });
    let identity = server.issue_client_identity("app");
    let spawn_with_tls = |tls: Arc<rustls::ClientConfig>| {
        spawn_backend(EtcdConfig {
            tls: Some(Arc::new(move || Ok(Arc::clone(&tls)))),
            ..config(server.url())
        })
    };

    let trusted = spawn_with_tls(server.authority().client_config(Some(&identity)));
    trusted.expect_granted(&attempt_with_ttl_secs(10)).await;

    let unknown_ca = CertificateAuthority::new("stranger").client_config(Some(&identity));
    let plain = EtcdServer::start();
    for (sidecar, reason) in [
        (
            spawn_with_tls(server.authority().client_config(None)),
            "client_certificate_required",
        ),
        (
            spawn_backend_at(server.url().replace("https", "http")),
            "https://",
        ),
        (
            spawn_backend(EtcdConfig {
                tls: Some(Arc::new(move || Ok(Arc::clone(&unknown_ca)))),
                ..config(plain.url().replace("http", "https"))
            }),
            "not_tls",
        ),
    ] {
        let error = sidecar.expect_error(&attempt_with_ttl_secs(10)).await;
        assert!(error.to_string().contains(reason), "{reason}: {error}");
    }
}

#[tokio::test]
async fn a_slow_handshake_gets_more_time() {
    let server = EtcdServer::start_with(EtcdOptions {
        tls: true,
        ..EtcdOptions::default()
    });
    let identity = server.issue_client_identity("app");
    let tls = server.authority().client_config(Some(&identity));
    let open = |port| {
        spawn_backend(EtcdConfig {
            tls: Some(Arc::new(move || Ok(Arc::clone(&tls)))),
            ..config(format!("https://127.0.0.1:{port}"))
        })
    };

    // Each dial has two connections.
    let delay = Duration::from_millis(1_600);
    let connections = slow_handshakes::count_connections(server.port(), delay, open).await;
    assert!((3..=6).contains(&connections), "{connections} connections");
}

#[tokio::test]
async fn a_single_member_is_a_finding() {
    let server = EtcdServer::start();
    let a = spawn_backend_at(server.url());

    let findings = a.backend.check().await.unwrap();
    let reasons = findings
        .iter()
        .map(|finding| (finding.reason, finding.is_fatal));
    assert!(reasons.eq([("ServerAlone", false)]), "{findings:?}");
}

/// After a rejected certificate the backend backs off for at least 2.5 s, but it retries as soon as
/// the files change.
#[tokio::test]
async fn a_changed_authority_is_tried_immediately() {
    let server = EtcdServer::start_with(EtcdOptions {
        tls: true,
        ..EtcdOptions::default()
    });
    let identity = server.issue_client_identity("app");
    // Stands in for the secret files: a version number for their fingerprint, and their TLS
    // configuration.
    let files = Arc::new(parking_lot::Mutex::new((
        1,
        CertificateAuthority::new("old").client_config(Some(&identity)),
    )));
    let files_for_tls = Arc::clone(&files);
    let files_for_fingerprint = Arc::clone(&files);
    let sidecar = spawn_backend(EtcdConfig {
        tls: Some(Arc::new(move || {
            let (_, tls) = &*files_for_tls.lock();
            Ok(Arc::clone(tls))
        })),
        secrets_fingerprint: Arc::new(move || {
            let (version, _) = &*files_for_fingerprint.lock();
            Some(Fingerprint::from_content(version))
        }),
        ..config(server.url())
    });

    sidecar.expect_error(&attempt_with_ttl_secs(10)).await;
    *files.lock() = (2, server.authority().client_config(Some(&identity)));
    sidecar.expect_granted(&attempt_with_ttl_secs(10)).await;
}
