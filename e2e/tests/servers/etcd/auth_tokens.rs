//! Tests with auth tokens that expire.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use pawl_backends::etcd::EtcdConfig;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, assert_extended},
    server::etcd::EtcdServer,
};
use pawl_lock::backend::{BackendEvent, ErrorCategory};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::fixture::{
    assert_new_key_is_watched, attempt_with_ttl_secs, config, config_with_login, count_logins,
    enable_auth, login, queued_attempt_with_ttl_secs, spawn_backend, start_server,
};

/// How long an auth token is valid. It cannot be much shorter, because a login takes more than a
/// second on a busy machine.
const AUTH_TOKEN_TTL: Duration = Duration::from_secs(4);

async fn assert_auth_token_expiry_is_harmless(server: &EtcdServer) {
    enable_auth(server).await;
    let spawn_with_login = || spawn_backend(config_with_login(server.url()));
    let a = spawn_with_login();
    let b = spawn_with_login();
    b.expect_event(|event| *event == BackendEvent::Resync).await;

    let hold = attempt_with_ttl_secs(30);
    let next = queued_attempt_with_ttl_secs(30);
    let granted = a.expect_granted(&hold).await;
    b.expect_busy(&next).await;
    let others: Vec<_> = (0..30)
        .map(|number| attempt_with_ttl_secs(30).with_key(&format!("other/{number}")))
        .collect();
    let grants = join_all(others.iter().map(|hold| a.expect_granted(hold))).await;

    for _ in 0..2 {
        sleep(AUTH_TOKEN_TTL * 2).await;
        // One of these calls logs in while the others are in flight.
        let renewals = others.iter().zip(&grants);
        let renewals = renewals.map(|(hold, granted)| a.renew(hold, granted.token));
        let (renewed, others_renewed) =
            tokio::join!(a.renew(&hold, granted.token), join_all(renewals));
        for renewed in others_renewed.into_iter().chain([renewed]) {
            assert_extended(renewed);
        }
        b.expect_busy(&next).await;
    }

    sleep(AUTH_TOKEN_TTL * 2).await;
    // The watch was started with the first auth token, and must still wake the waiter.
    b.clear_events();
    a.expect_released(&hold, granted.token).await;
    b.expect_event(|event| matches!(event, BackendEvent::MayBeFree { .. }))
        .await;
    b.expect_granted(&next).await;

    assert_new_key_is_watched(&a, &b).await;
}

/// etcd's default kind of auth token, the simple token, expires when it has not been used for a
/// while.
#[tokio::test]
async fn holds_and_queue_entries_survive_an_expired_simple_token() {
    assert_auth_token_expiry_is_harmless(&start_server(&["--auth-token-ttl=4"])).await;
}

/// Starts a server whose auth tokens expire after `auth_token_ttl`, however often they are used.
/// The returned directory contains the server's signing key.
fn start_server_with_jwt(auth_token_ttl: Duration) -> (EtcdServer, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("key");
    std::fs::write(&key, "a key that only this test uses").unwrap();
    let key = key.display();
    let seconds = auth_token_ttl.as_secs();
    let flag = format!("--auth-token=jwt,priv-key={key},sign-method=HS256,ttl={seconds}s");
    (start_server(&[&flag]), dir)
}

#[tokio::test]
async fn holds_and_queue_entries_survive_an_expired_jwt() {
    let (server, _key_dir) = start_server_with_jwt(AUTH_TOKEN_TTL);
    assert_auth_token_expiry_is_harmless(&server).await;
}

/// Many concurrent renewals find that the auth token has expired. One of them logs in, and none
/// fails.
#[tokio::test]
async fn calls_with_an_expired_auth_token_share_one_login() {
    const HOLDS: usize = 200;
    let (server, _key_dir) = start_server_with_jwt(AUTH_TOKEN_TTL);
    enable_auth(&server).await;
    let a = spawn_backend(config_with_login(server.url()));

    let mut holds = Vec::new();
    for number in 0..HOLDS {
        let hold = attempt_with_ttl_secs(60).with_key(&format!("held/{number}"));
        let granted = a.expect_granted(&hold).await;
        holds.push((hold, granted));
    }

    sleep(AUTH_TOKEN_TTL * 2).await;
    let before = count_logins(&server).await;
    assert!(before > 0, "the server does not count logins");
    let renewals = holds
        .iter()
        .map(|(hold, granted)| a.renew(hold, granted.token));
    for renewed in join_all(renewals).await {
        assert_extended(renewed);
    }

    // The watch and other background calls may log in too.
    let logins = count_logins(&server).await - before;
    assert!(logins <= 4, "{logins} logins");
}

/// A wrong password is not retried on every call, because checking it is expensive for the server.
#[tokio::test]
async fn a_wrong_password_is_rarely_retried() {
    let server = EtcdServer::start();
    enable_auth(&server).await;
    let a = spawn_backend(EtcdConfig {
        login: Arc::new(|| Ok(Some(login("app", "wrong")))),
        ..config(server.url())
    });

    let before = count_logins(&server).await;
    let start = Instant::now();
    while start.elapsed() < AUTH_TOKEN_TTL {
        let error = a.expect_error(&attempt_with_ttl_secs(30)).await;
        assert_eq!(error.category(), ErrorCategory::Config, "{error}");
        sleep(Duration::from_millis(20)).await;
    }

    let logins = count_logins(&server).await - before;
    assert!(logins <= 2, "{logins} logins");
}
