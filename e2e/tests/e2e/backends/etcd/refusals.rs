//! Endpoints, certificates and logins that are wrong.

use std::{sync::Arc, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use pawl_backends::etcd::EtcdConfig;
use pawl_e2e::server::{
    certs::Authority,
    etcd::{EtcdOptions, EtcdServer},
    free_port,
    proxy::Proxy,
    redis::RedisServer,
};
use pawl_lock::backend::{CallOutcome, ErrorCategory};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    task::JoinSet,
    time::{Instant, sleep},
};

use super::bench::{Sidecar, attempt, config, login};

/// A server of another kind is named, and is not asked in a storm.
#[tokio::test]
async fn a_server_that_is_not_etcd_is_named() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let mut web = JoinSet::new();
    web.spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let _ = client.read(&mut [0; 1024]).await;
            let answer = "HTTP/1.1 200 OK\r\nDate: Fri, 18 Dec 2026 12:00:01 GMT\r\nContent-Length: 5\r\n\r\nhello";
            let _ = client.write_all(answer.as_bytes()).await;
        }
    });
    let redis = RedisServer::start(pawl_e2e::server::redis::RedisOptions::default());
    // Redis closes the connection without an answer, as a proxy does whose server is down. The pauses are random, so
    // only their sum has a bound: without them there would be hundreds of connections.
    for (port, reason, category, most) in [
        (port, Some("VersionUnsupported"), ErrorCategory::Config, 2),
        (redis.port(), None, ErrorCategory::Unavailable, 20),
    ] {
        let proxy = Proxy::start(port).await;
        let url = format!("http://127.0.0.1:{}", proxy.port());
        let sidecar = Sidecar::at(&url);
        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(1) {
            let error = sidecar.fails(&attempt(10)).await;
            assert_eq!(
                (error.reason(), error.category(), error.outcome()),
                (reason, category, CallOutcome::NotApplied),
                "{error}"
            );
            let address = format!("127.0.0.1:{}", proxy.port());
            assert!(error.to_string().contains(&address), "{error}");
            sleep(Duration::from_millis(2)).await;
        }
        let accepted = proxy.accepted();
        assert!((1..=most).contains(&accepted), "{accepted} connections");
    }
    let closed = Sidecar::at(format!("http://127.0.0.1:{}", free_port()));
    let error = closed.fails(&attempt(10)).await;
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Connection, CallOutcome::NotApplied)
    );
}

/// The next endpoint serves when the first one does not answer.
#[tokio::test]
async fn another_endpoint_serves() {
    let server = EtcdServer::start();
    let mut config = config(format!("http://127.0.0.1:{}", free_port()));
    config.endpoints.push(server.url());
    // The server may still elect its leader.
    Sidecar::new(config).take_in_the_end(&attempt(10)).await;
}

/// Makes a cluster ask for logins. The user `app` may use locks, and `other` may do nothing.
pub(crate) async fn add_users(server: &EtcdServer) {
    let key = |text: &str| BASE64_STANDARD.encode(text);
    for (method, body) in [
        ("auth/user/add", json!({"name": "root", "password": "r"})),
        ("auth/user/grant", json!({"user": "root", "role": "root"})),
        ("auth/user/add", json!({"name": "app", "password": "a"})),
        ("auth/user/add", json!({"name": "other", "password": "o"})),
        ("auth/role/add", json!({"name": "pawl"})),
        (
            "auth/role/grant",
            json!({"name": "pawl", "perm": {
                "permType": "READWRITE", "key": key("pawl/"), "range_end": key("pawl0"),
            }}),
        ),
        ("auth/user/grant", json!({"user": "app", "role": "pawl"})),
        ("auth/enable", json!({})),
    ] {
        server.call(method, &body).await;
    }
}

/// A login is needed, wrong, allowed to do too little, and right.
#[tokio::test]
async fn a_wrong_login_is_refused_with_its_reason() {
    let server = EtcdServer::start();
    add_users(&server).await;
    let with = |login: Option<_>| {
        Sidecar::new(EtcdConfig {
            login: Arc::new(move || Ok(login.clone())),
            ..config(server.url())
        })
    };
    for (wrong, text) in [
        (None, "needs a login"),
        (Some(login("app", "wrong")), "refuses the login"),
        (Some(login("other", "o")), "refuses the user"),
    ] {
        let error = with(wrong).fails(&attempt(10)).await;
        assert_eq!(error.category(), ErrorCategory::Config, "{error}");
        assert!(error.to_string().contains(text), "{error}");
    }
    let app = with(Some(login("app", "a")));
    let hold = attempt(10);
    let granted = app.take(&hold).await;
    // A change of the roles makes the token old: the sidecar logs in again.
    server_adds_a_role(&server).await;
    app.let_go(&hold, granted).await;
    app.take(&attempt(10)).await;
}

/// Changes the store of users, as the administrator.
async fn server_adds_a_role(server: &EtcdServer) {
    let login = json!({"name": "root", "password": "r"});
    let token = server.call("auth/authenticate", &login).await;
    let token = token["token"].as_str().unwrap();
    let url = format!("{}/v3/auth/role/add", server.url());
    let added = std::process::Command::new("curl")
        .args(["-sf", "-H", &format!("Authorization: {token}")])
        .args(["-d", r#"{"name":"late"}"#, &url])
        .status();
    assert!(added.unwrap().success());
}

/// TLS with a client certificate; without one, and without TLS, the reason is given.
#[tokio::test]
async fn tls_needs_the_right_certificates() {
    let server = EtcdServer::start_with(EtcdOptions {
        tls: true,
        ..EtcdOptions::default()
    });
    let identity = server.client("app");
    let with = |tls: Arc<rustls::ClientConfig>| {
        Sidecar::new(EtcdConfig {
            tls: Some(Arc::new(move || Ok(Arc::clone(&tls)))),
            ..config(server.url())
        })
    };
    let good = with(server.authority().client(Some(&identity)));
    good.take(&attempt(10)).await;
    let stranger = Authority::new("stranger").client(Some(&identity));
    let plain = EtcdServer::start();
    for (sidecar, reason) in [
        (
            with(server.authority().client(None)),
            "client_certificate_required",
        ),
        (
            Sidecar::at(server.url().replace("https", "http")),
            "https://",
        ),
        (
            Sidecar::new(EtcdConfig {
                tls: Some(Arc::new(move || Ok(Arc::clone(&stranger)))),
                ..config(plain.url().replace("http", "https"))
            }),
            "not_tls",
        ),
    ] {
        let error = sidecar.fails(&attempt(10)).await;
        assert!(error.to_string().contains(reason), "{reason}: {error}");
    }
}

#[tokio::test]
async fn a_single_member_is_a_finding() {
    let server = EtcdServer::start();
    let a = Sidecar::at(server.url());
    let findings = a.backend.check().await.unwrap();
    let found = findings.iter().map(|found| (found.reason, found.is_fatal));
    assert!(found.eq([("ServerAlone", false)]), "{findings:?}");
}

/// The pause after a refused certificate is 2.5 s at least, and ends when the files change.
#[tokio::test]
async fn a_changed_authority_is_tried_at_once() {
    let server = EtcdServer::start_with(EtcdOptions {
        tls: true,
        ..EtcdOptions::default()
    });
    let identity = server.client("app");
    let files = Arc::new(parking_lot::Mutex::new((
        1,
        Authority::new("old").client(Some(&identity)),
    )));
    let (content, version) = (Arc::clone(&files), Arc::clone(&files));
    let sidecar = Sidecar::new(EtcdConfig {
        tls: Some(Arc::new(move || Ok(Arc::clone(&content.lock().1)))),
        files: Arc::new(move || Some(pawl_kit::secrets::Fingerprint::of(&version.lock().0))),
        ..config(server.url())
    });
    sidecar.fails(&attempt(10)).await;
    *files.lock() = (2, server.authority().client(Some(&identity)));
    sidecar.take(&attempt(10)).await;
}
