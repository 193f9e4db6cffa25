//! Servers, configurations and requests for the etcd tests.

use std::{sync::Arc, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use pawl_backends::{
    Scope,
    etcd::{Etcd, EtcdConfig, Login},
};
use pawl_e2e::{
    harness::{
        AcquireRequestExt as _, BackendHandle, acquire_request, assert_extended, is_wakeup,
        renew_request, wait_for,
    },
    server::etcd::{EtcdOptions, EtcdServer},
};
use pawl_kit::{clock::Clock, secrets::Secret};
use pawl_lock::{BackendToken, backend::AcquireRequest};
use serde_json::{Value, json};
use tokio::time::timeout;

/// Starts a server with additional command-line flags.
pub(super) fn start_server(flags: &[&str]) -> EtcdServer {
    EtcdServer::start_with(EtcdOptions {
        flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
        ..EtcdOptions::default()
    })
}

/// Enables authentication. The user `app` may access only the keys of the tests' scope, as
/// `docs/backends/etcd.md` lists them. The user `other` has no permissions.
pub(super) async fn enable_auth(server: &EtcdServer) {
    enable_auth_for(server, "=faults").await;
}

/// Like [`enable_auth`], but for the scopes that start with `prefix`.
pub(super) async fn enable_auth_for(server: &EtcdServer, prefix: &str) {
    for (method, body) in [
        ("auth/user/add", json!({"name": "root", "password": "r"})),
        ("auth/user/grant", json!({"user": "root", "role": "root"})),
        ("auth/user/add", json!({"name": "app", "password": "a"})),
        ("auth/user/add", json!({"name": "other", "password": "o"})),
        ("auth/role/add", json!({"name": "pawl"})),
        ("auth/user/grant", json!({"user": "app", "role": "pawl"})),
    ] {
        server.call(method, &body).await;
    }

    for kind in ["base", "heartbeat", "lock", "sweep"] {
        let start = format!("pawl/{kind}/{prefix}").into_bytes();
        let mut end = start.clone();
        *end.last_mut().unwrap() += 1;
        let permission = json!({
            "permType": "READWRITE",
            "key": BASE64_STANDARD.encode(start),
            "range_end": BASE64_STANDARD.encode(end),
        });
        let grant = json!({"name": "pawl", "perm": permission});
        server.call("auth/role/grant", &grant).await;
    }

    server.call("auth/enable", &json!({})).await;
}

/// Calls a method of the JSON gateway as the administrator, after [`enable_auth`].
pub(super) async fn call_as_root(server: &EtcdServer, method: &str, body: &Value) {
    let login = json!({"name": "root", "password": "r"});
    let response = server.call("auth/authenticate", &login).await;
    let auth_token = response["token"].as_str().unwrap();
    let url = format!("{}/v3/{method}", server.url());

    let called = std::process::Command::new("curl")
        .args(["-sf", "-H", &format!("Authorization: {auth_token}")])
        .args(["-d", &body.to_string(), &url])
        .output();
    assert!(called.unwrap().status.success());
}

pub(super) async fn count_logins(server: &EtcdServer) -> u64 {
    let metric = "grpc_server_started_total{grpc_method=\"Authenticate\"";
    server.counter(metric).await
}

pub(crate) fn config(url: impl Into<String>) -> EtcdConfig {
    let scope = Scope::with_prefix("faults").unwrap();
    EtcdConfig::new(vec![url.into()], scope, Clock::system())
}

/// Returns a configuration for the user that [`enable_auth`] creates.
pub(super) fn config_with_login(url: impl Into<String>) -> EtcdConfig {
    EtcdConfig {
        login: Arc::new(|| Ok(Some(login("app", "a")))),
        ..config(url)
    }
}

pub(super) fn login(username: &str, password: &str) -> Login {
    Login {
        username: username.to_owned(),
        password: Secret::new(password.to_owned()),
    }
}

/// Creates a backend and starts its background task.
pub(super) fn spawn_backend(config: EtcdConfig) -> BackendHandle {
    // A call to a member that has failed may never get a response.
    BackendHandle::spawn(Arc::new(Etcd::open(config).unwrap()))
        .resending_after(Duration::from_secs(1))
}

pub(super) fn spawn_backend_at(url: impl Into<String>) -> BackendHandle {
    spawn_backend(config(url))
}

/// Builds an exclusive try-lock for `key/a`.
pub(super) fn attempt_with_ttl_secs(ttl_secs: u64) -> AcquireRequest {
    acquire_request("key/a").with_ttl(Duration::from_secs(ttl_secs))
}

/// Builds an attempt for `key/a` that joins the queue. `ttl_secs` applies to the hold, and the
/// queue entry expires after 3 s.
pub(super) fn queued_attempt_with_ttl_secs(ttl_secs: u64) -> AcquireRequest {
    attempt_with_ttl_secs(ttl_secs).queued_with_ttl(Duration::from_secs(3))
}

/// Renews a hold until the cluster responds again after a failure, and asserts that the hold has
/// survived.
pub(super) async fn assert_hold_survives(
    sidecar: &BackendHandle,
    hold: &AcquireRequest,
    token: BackendToken,
) {
    let request = renew_request(hold, token);
    let renewed = wait_for("the cluster to serve a renewal")
        .every(Duration::from_millis(50))
        .until_ok(async || {
            match timeout(Duration::from_secs(2), sidecar.backend.renew(&request)).await {
                Ok(Ok(renewed)) => Ok(renewed),
                other => Err(other),
            }
        })
        .await;
    assert_extended(renewed);
}

/// Asserts that a release wakes `waiter`, for a key that it has not used before.
pub(super) async fn assert_new_key_is_watched(holder: &BackendHandle, waiter: &BackendHandle) {
    let hold = attempt_with_ttl_secs(30).with_key("new");
    let granted = holder.expect_granted(&hold).await;
    let next = queued_attempt_with_ttl_secs(30).with_key("new");
    waiter.expect_busy(&next).await;

    holder.expect_released(&hold, granted.token).await;
    waiter
        .expect_event(|event| is_wakeup(event, &hold.key))
        .await;
}
