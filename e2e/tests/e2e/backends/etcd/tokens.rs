//! Logins whose tokens expire by age.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use pawl_backends::etcd::EtcdConfig;
use pawl_e2e::server::etcd::EtcdServer;
use pawl_lock::{
    Key,
    backend::{AcquireRequest, BackendEvent, ErrorCategory, RenewResponse},
};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::{
    bench::{Sidecar, attempt, config, login, on_key, server, waiting},
    refusals::add_users,
};

/// How long a token is valid. On a busy machine a login takes more than a second.
const AGE: Duration = Duration::from_secs(4);

async fn a_token_expires(server: &EtcdServer) {
    add_users(server).await;
    let with_login = || {
        Sidecar::new(EtcdConfig {
            login: Arc::new(|| Ok(Some(login("app", "a")))),
            ..config(server.url())
        })
    };
    let (a, b) = (with_login(), with_login());
    b.hears(|event| *event == BackendEvent::Resync).await;
    let (hold, next) = (attempt(30), waiting(30));
    let granted = a.take(&hold).await;
    b.refused(&next).await;
    let others: Vec<_> = (0..30)
        .map(|number| on_key(&format!("other/{number}"), attempt(30)))
        .collect();
    let held = join_all(others.iter().map(|hold| a.take(hold))).await;
    for _ in 0..2 {
        sleep(AGE * 2).await;
        // One of these calls logs in, while the others are under way.
        let renewals = others.iter().zip(&held);
        let renewals = renewals.map(|(hold, granted)| a.renew(hold, *granted));
        let (renewed, others) = tokio::join!(a.renew(&hold, granted), join_all(renewals));
        for renewed in others.into_iter().chain([renewed]) {
            let renewed = renewed.unwrap();
            assert!(
                matches!(renewed, RenewResponse::Extended { .. }),
                "{renewed:?}"
            );
        }
        b.refused(&next).await;
    }
    sleep(AGE * 2).await;
    // The watch, which began with the first token, still wakes the waiter.
    b.forget_events();
    a.let_go(&hold, granted).await;
    b.hears_turn().await;
    b.take(&next).await;
}

/// The server forgets tokens that were not used for a while.
#[tokio::test]
async fn a_simple_token_that_expires_costs_no_hold_and_no_place() {
    a_token_expires(&server(&["--auth-token-ttl=4"])).await;
}

/// A server whose tokens end after this time, however often they are used.
fn with_signed_tokens(age: Duration) -> (EtcdServer, TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let key = folder.path().join("key");
    std::fs::write(&key, "a key that only this test uses").unwrap();
    let (key, age) = (key.display(), age.as_secs());
    let flag = format!("--auth-token=jwt,priv-key={key},sign-method=HS256,ttl={age}s");
    (server(&[&flag]), folder)
}

#[tokio::test]
async fn a_signed_token_that_expires_costs_no_hold_and_no_place() {
    let (server, _key) = with_signed_tokens(AGE);
    a_token_expires(&server).await;
}

async fn logins(server: &EtcdServer) -> u64 {
    let started = "grpc_server_started_total{grpc_method=\"Authenticate\"";
    server.counter(started).await
}

/// Many renewals find at once that the token has expired. One of them logs in, and none fails.
#[tokio::test]
async fn calls_that_find_an_old_token_share_a_login() {
    const HOLDS: usize = 200;
    let age = AGE;
    let (server, _key) = with_signed_tokens(age);
    add_users(&server).await;
    let a = Sidecar::new(EtcdConfig {
        login: Arc::new(|| Ok(Some(login("app", "a")))),
        ..config(server.url())
    });
    let mut holds = Vec::new();
    for number in 0..HOLDS {
        let hold = AcquireRequest {
            key: Key::try_new(&format!("held/{number}")).unwrap(),
            ..attempt(60)
        };
        let granted = a.take(&hold).await;
        holds.push((hold, granted));
    }
    sleep(age * 2).await;
    let before = logins(&server).await;
    assert!(before > 0, "the server counts logins");
    let renewals = holds.iter().map(|(hold, granted)| a.renew(hold, *granted));
    for renewed in join_all(renewals).await {
        let renewed = renewed.unwrap();
        assert!(
            matches!(renewed, RenewResponse::Extended { .. }),
            "{renewed:?}"
        );
    }
    // The watch and the keepalives of leases may log in too.
    let more = logins(&server).await - before;
    assert!(more <= 4, "{more} logins");
}

/// A wrong password is not tried with each call, because the server takes long to check it.
#[tokio::test]
async fn a_wrong_password_is_tried_seldom() {
    let server = EtcdServer::start();
    add_users(&server).await;
    let a = Sidecar::new(EtcdConfig {
        login: Arc::new(|| Ok(Some(login("app", "wrong")))),
        ..config(server.url())
    });
    let before = logins(&server).await;
    let start = Instant::now();
    while start.elapsed() < AGE {
        let error = a.fails(&attempt(30)).await;
        assert_eq!(error.category(), ErrorCategory::Config, "{error}");
        sleep(Duration::from_millis(20)).await;
    }
    let tried = logins(&server).await - before;
    assert!(tried <= 2, "{tried} logins");
}
