//! Errors name the fault in a policy or at the server.

use std::{sync::Arc, time::Duration};

use pawl_backends::{Login, Scope, zookeeper::ZookeeperConfig};
use pawl_e2e::server::proxy::Proxy;
use pawl_lock::{
    Backend,
    backend::{CallOutcome, ErrorCategory},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::backends::zookeeper::{
    bench::{Sidecar, attempt, scope, shared},
    fixture::config,
};

/// Answers every connection with these bytes.
async fn endpoint(answer: &'static [u8]) -> (u16, JoinSet<()>) {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let mut task = JoinSet::new();
    task.spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 256];
            let _ = stream.read(&mut request).await;
            let _ = stream.write_all(answer).await;
        }
    });
    (port, task)
}

/// A server of another kind is named, and calls do not cause a storm of connections.
#[tokio::test]
async fn an_endpoint_that_is_no_zookeeper_is_named() {
    for (answer, category, reason, says, most) in [
        (
            &b"HTTP/1.1 400 Bad Request\r\n\r\n"[..],
            ErrorCategory::Config,
            Some("VersionUnsupported"),
            "does not speak ZooKeeper",
            2,
        ),
        (b"", ErrorCategory::Unavailable, None, "has no quorum", 30),
    ] {
        let (port, _task) = endpoint(answer).await;
        let proxy = Proxy::start(port).await;
        let sidecar = Sidecar::at(proxy.port(), &scope());
        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(1) {
            let error = sidecar.fails(&attempt()).await;
            assert_eq!(error.category(), category, "{error}");
            assert_eq!(error.reason(), reason, "{error}");
            assert_eq!(error.outcome(), CallOutcome::NotApplied, "{error}");
            assert!(error.to_string().contains(says), "{error}");
            sleep(Duration::from_millis(2)).await;
        }
        let accepted = proxy.accepted();
        assert!((1..=most).contains(&accepted), "{accepted} connections");
    }
    let error = Sidecar::at(1, &scope()).fails(&attempt()).await;
    assert_eq!(error.category(), ErrorCategory::Connection, "{error}");
}

fn as_user(username: &str, password: &str, config: ZookeeperConfig) -> ZookeeperConfig {
    let credentials = Login {
        username: username.to_owned(),
        password: pawl_kit::secrets::Secret::new(password.to_owned()),
    };
    ZookeeperConfig {
        login: Arc::new(move || Ok(Some(credentials.clone()))),
        ..config
    }
}

/// Nodes belong to the user that created them: others can neither read nor delete them.
#[tokio::test]
async fn a_wrong_login_is_named() {
    let scope = scope();
    let config = || ZookeeperConfig {
        chroot: format!("/login-{:x}", rand::random::<u32>()),
        ..config(&[shared().port()], &scope)
    };
    let open = config();
    let owner = Sidecar::with(as_user("pawl", "right", open.clone()));
    owner.take(&attempt()).await;
    let same = Sidecar::with(as_user("pawl", "right", open.clone()));
    same.refused(&attempt()).await;
    // Another policy may have another user below the same chroot.
    let elsewhere = ZookeeperConfig {
        scope: Scope::with_prefix("elsewhere").unwrap(),
        ..open.clone()
    };
    let other = Sidecar::with(as_user("other", "right", elsewhere));
    other.take(&attempt()).await;
    for config in [as_user("pawl", "wrong", open.clone()), open] {
        let error = Sidecar::with(config).fails(&attempt()).await;
        assert_eq!(error.category(), ErrorCategory::Config, "{error}");
        assert_eq!(error.reason(), Some("AuthFailed"));
        assert!(!error.to_string().contains("wrong,"), "{error}");
    }
}

async fn findings(backend: &dyn Backend) -> Vec<&'static str> {
    let findings = backend.check().await.unwrap();
    findings.iter().map(|found| found.reason).collect()
}

#[tokio::test]
async fn a_single_server_is_a_finding() {
    let sidecar = Sidecar::at(shared().port(), &scope());
    assert_eq!(findings(&*sidecar.backend).await, ["ServerAlone"]);
}

/// Before the lock record, the node of a scope had no data.
#[tokio::test]
async fn nodes_of_the_earlier_format_are_refused_with_the_command_that_removes_them() {
    shared().run(&["create", "/earlier"]);
    shared().run(&["create", "/earlier/%3Dold"]);
    let sidecar = Sidecar::with(ZookeeperConfig {
        chroot: "/earlier".to_owned(),
        ..config(&[shared().port()], &Scope::with_prefix("old").unwrap())
    });
    let error = sidecar.fails(&attempt()).await.to_string();
    assert!(
        error.ends_with("zkCli.sh deleteall /earlier/%3Dold"),
        "{error}"
    );
}
