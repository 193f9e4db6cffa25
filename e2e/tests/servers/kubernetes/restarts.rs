//! Tests with an API server that restarts. It responds with 403 until it has loaded its roles.

use std::{sync::Arc, time::Duration};

use pawl_backends::kubernetes::ApiAccess;
use pawl_e2e::server::{
    kubernetes::{AccountPermissions, ApiProxy, InjectedError, KubernetesServer},
    proxy::{ProxyFault, TcpProxy},
};
use pawl_lock::backend::{CallOutcome, ErrorCategory};
use tokio::{task::spawn_blocking, time::sleep};

use super::fixture::{MIN_TTL, TestNamespace, attempt, shared_server, spawn_backend};

#[tokio::test]
async fn a_restart_causes_no_configuration_error() {
    let server = Arc::new(KubernetesServer::start());
    let namespace = TestNamespace::new(&server).await;
    let a = namespace.spawn_backend();
    a.backend.check().await.unwrap();

    server.kill();
    a.backend.check().await.unwrap_err();
    let restarting = Arc::clone(&server);
    let restart = spawn_blocking(move || restarting.restart());

    let mut config_errors = Vec::new();
    while !restart.is_finished() {
        let error = a.backend.check().await.err();
        config_errors.extend(error.filter(|error| error.category() == ErrorCategory::Config));
        sleep(Duration::from_millis(5)).await;
    }

    restart.await.unwrap();
    assert!(config_errors.is_empty(), "{:?}", config_errors.first());
}

/// A real start is often too short to observe, so an account without permissions stands in for it.
#[tokio::test]
async fn a_denial_after_a_failed_connection_is_an_outage() {
    let no_permissions = AccountPermissions::default().allow("", &["pods"], &["get"]);
    let namespace = TestNamespace::with_permissions(shared_server(), &no_permissions).await;
    let proxy = TcpProxy::start(namespace.server.port()).await;
    let mut access = namespace.server.config_for(&namespace.account);
    access.cluster_url = format!("https://127.0.0.1:{}", proxy.port())
        .parse()
        .unwrap();
    let mut config = namespace.config();
    config.access = ApiAccess::Explicit(Box::new(access));
    let a = spawn_backend(config);

    proxy.set_fault(ProxyFault::CloseOnResponse);
    a.backend.check().await.unwrap_err();
    proxy.set_fault(ProxyFault::None);

    for error in [
        a.backend.check().await.unwrap_err(),
        a.expect_error(&attempt(MIN_TTL)).await,
    ] {
        assert_eq!(error.category(), ErrorCategory::Unavailable, "{error}");
        assert!(error.to_string().contains("RoleBinding"), "{error}");
    }
}

/// A load balancer responds with a server error while it cannot connect.
#[tokio::test]
async fn a_403_is_an_outage_only_after_a_failure() {
    let namespace = TestNamespace::new(shared_server()).await;
    let api_proxy = ApiProxy::start(namespace.server).await;
    let a = namespace.spawn_backend_behind(&api_proxy);

    for (status, expected) in [
        (403, ErrorCategory::Config),
        (502, ErrorCategory::Unavailable),
        (403, ErrorCategory::Unavailable),
    ] {
        api_proxy.set_error(Some(InjectedError {
            status,
            retry_after: None,
            is_applied: false,
        }));
        for error in [
            a.expect_error(&attempt(MIN_TTL)).await,
            a.backend.check().await.unwrap_err(),
        ] {
            assert_eq!(error.category(), expected, "{status}: {error}");
            assert_eq!(error.outcome(), CallOutcome::NotApplied, "{error}");
        }
    }
}
