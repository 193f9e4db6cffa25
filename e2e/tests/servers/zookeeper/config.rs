//! Tests that errors explain what is wrong with the policy or the server.

use std::{sync::Arc, time::Duration};

use pawl_backends::{Login, Scope, zookeeper::ZookeeperConfig};
use pawl_e2e::server::{proxy::TcpProxy, zookeeper::ZookeeperServer};
use pawl_kit::secrets::Secret;
use pawl_lock::backend::{CallOutcome, ErrorCategory};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    task::JoinSet,
    time::{Instant, sleep},
};

use super::fixture::{
    TICK, attempt, config, shared_server, spawn_backend, spawn_backend_at, unique_scope,
};

/// Listens on a free port, and responds to every connection with these bytes.
async fn start_stub_server(response: &'static [u8]) -> (u16, JoinSet<()>) {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let mut task = JoinSet::new();
    task.spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 256];
            let _ = stream.read(&mut request).await;
            let _ = stream.write_all(response).await;
        }
    });
    (port, task)
}

/// The error says that the server is not ZooKeeper, and calls do not flood the server with
/// connections.
#[tokio::test]
async fn a_server_that_is_not_zookeeper_is_reported() {
    for (response, category, reason, expected, max_connections) in [
        (
            &b"HTTP/1.1 400 Bad Request\r\n\r\n"[..],
            ErrorCategory::Config,
            Some("UnexpectedResponse"),
            "did not respond with the ZooKeeper protocol",
            2,
        ),
        (b"", ErrorCategory::Unavailable, None, "has no quorum", 30),
    ] {
        let (port, _task) = start_stub_server(response).await;
        let proxy = TcpProxy::start(port).await;
        let sidecar = spawn_backend_at(proxy.port(), &unique_scope());

        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(1) {
            let error = sidecar.expect_error(&attempt()).await;
            assert_eq!(error.category(), category, "{error}");
            assert_eq!(error.reason(), reason, "{error}");
            assert_eq!(error.outcome(), CallOutcome::NotApplied, "{error}");
            assert!(error.to_string().contains(expected), "{error}");
            sleep(Duration::from_millis(2)).await;
        }

        let accepted = proxy.accepted_count();
        assert!(
            (1..=max_connections).contains(&accepted),
            "{accepted} connections"
        );
    }

    let closed_port = 1;
    let error = spawn_backend_at(closed_port, &unique_scope())
        .expect_error(&attempt())
        .await;
    assert_eq!(error.category(), ErrorCategory::Connection, "{error}");
}

fn as_user(username: &str, password: &str, config: ZookeeperConfig) -> ZookeeperConfig {
    let credentials = Login {
        username: username.to_owned(),
        password: Secret::new(password.to_owned()),
    };
    ZookeeperConfig {
        login: Arc::new(move || Ok(Some(credentials.clone()))),
        ..config
    }
}

/// Nodes belong to the user that created them, so other users can neither read nor delete them.
#[tokio::test]
async fn a_wrong_login_is_reported() {
    let scope = unique_scope();
    let anonymous = ZookeeperConfig {
        chroot: format!("/login-{:x}", rand::random::<u32>()),
        ..config(&[shared_server().port()], &scope)
    };

    let owner = spawn_backend(as_user("pawl", "right", anonymous.clone()));
    owner.expect_granted(&attempt()).await;
    let same_user = spawn_backend(as_user("pawl", "right", anonymous.clone()));
    same_user.expect_busy(&attempt()).await;

    // Another policy can use a different user under the same chroot.
    let other_scope = ZookeeperConfig {
        scope: Scope::with_prefix("elsewhere").unwrap(),
        ..anonymous.clone()
    };
    let other = spawn_backend(as_user("other", "right", other_scope));
    other.expect_granted(&attempt()).await;

    for config in [as_user("pawl", "hunter2", anonymous.clone()), anonymous] {
        let error = spawn_backend(config).expect_error(&attempt()).await;
        assert_eq!(error.category(), ErrorCategory::Config, "{error}");
        assert_eq!(error.reason(), Some("AuthFailed"));
        assert!(!format!("{error} {error:?}").contains("hunter2"), "{error}");
    }
}

/// Such a server responds to the first request with the code -124, and closes the connection.
#[tokio::test]
async fn a_server_that_enforces_a_login_is_reported() {
    let server = ZookeeperServer::start_with(TICK, || {
        ["enforce.auth.enabled=true", "enforce.auth.schemes=digest"]
            .map(str::to_owned)
            .into()
    });
    let anonymous = config(&[server.port()], &unique_scope());

    let error = spawn_backend(anonymous.clone())
        .expect_error(&attempt())
        .await;
    assert_eq!(
        (error.category(), error.outcome(), error.reason()),
        (
            ErrorCategory::Config,
            CallOutcome::NotApplied,
            Some("AuthFailed")
        ),
        "{error}"
    );
    assert!(
        error.to_string().contains("credentialsSecretRef"),
        "{error}"
    );

    let user = spawn_backend(as_user("pawl", "right", anonymous));
    user.acquire_until_granted(&attempt()).await;
}

#[tokio::test]
async fn a_single_server_is_a_finding() {
    let sidecar = spawn_backend_at(shared_server().port(), &unique_scope());
    let findings = sidecar.backend.check().await.unwrap();
    let reasons: Vec<_> = findings.iter().map(|finding| finding.reason).collect();
    assert_eq!(reasons, ["ServerAlone"]);
}

/// The scope's node stores the token floor, so one without it is never used.
#[tokio::test]
async fn a_foreign_node_is_refused_with_the_command_that_removes_it() {
    shared_server().run_cli(&["create", "/foreign"]);
    shared_server().run_cli(&["create", "/foreign/%3Dshop"]);

    let sidecar = spawn_backend(ZookeeperConfig {
        chroot: "/foreign".to_owned(),
        ..config(
            &[shared_server().port()],
            &Scope::with_prefix("shop").unwrap(),
        )
    });

    let error = sidecar.expect_error(&attempt()).await.to_string();
    assert!(
        error.contains("cannot use the node /foreign/%3Dshop:"),
        "{error}"
    );
}
