//! Servers that stop, crash, lose their data or run out of space.

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use pawl_e2e::server::etcd::EtcdServer;
use pawl_lock::{
    Deadline,
    backend::{AcquireResponse, CallOutcome, ErrorCategory, Finding, RenewResponse},
};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::bench::{PATIENCE, Sidecar, abandonment, attempt, server, waiting};

/// The server is stopped for longer than the ttl. The hold expires, and the next one gets the key afterwards.
#[tokio::test]
async fn a_server_that_stood_still_for_longer_than_the_ttl_makes_no_second_holder() {
    let server = EtcdServer::start();
    let (a, b) = (Sidecar::at(server.url()), Sidecar::at(server.url()));
    let hold = attempt(3);
    let called = Instant::now();
    let granted = a.take(&hold).await;
    let believed = called + Deadline::validity(hold.ttl);
    b.refused(&attempt(3)).await;
    server.pause();
    let renewed = timeout(Duration::from_millis(500), a.renew(&hold, granted)).await;
    assert!(!matches!(renewed, Ok(Ok(_))), "{renewed:?}");
    sleep(Duration::from_secs(4)).await;
    server.resume();
    let next = b.take_in_the_end(&attempt(3)).await;
    assert!(Instant::now() >= believed);
    assert!(next.token > granted.token);
    assert_eq!(
        a.renew(&hold, granted).await.unwrap(),
        RenewResponse::NotOwner
    );
}

/// Killed and started again, the server has the holds and the tokens.
#[tokio::test(flavor = "multi_thread")]
async fn a_crash_of_the_server_costs_no_hold() {
    let server = EtcdServer::start();
    let (a, b) = (Sidecar::at(server.url()), Sidecar::at(server.url()));
    let hold = attempt(30);
    let granted = a.take(&hold).await;
    tokio::task::block_in_place(|| server.crash_and_restart());
    let start = Instant::now();
    loop {
        match timeout(Duration::from_secs(2), a.renew(&hold, granted)).await {
            Ok(Ok(RenewResponse::Extended { .. })) => break,
            Ok(Ok(RenewResponse::NotOwner)) => panic!("the hold is gone"),
            other => assert!(start.elapsed() < PATIENCE, "still: {other:?}"),
        }
        sleep(Duration::from_millis(50)).await;
    }
    b.refused(&attempt(30)).await;
    a.let_go(&hold, granted).await;
    assert!(b.take(&attempt(30)).await.token > granted.token);
}

/// A cluster that has lost its data grants nothing until all holds of before have ended, and then larger tokens.
#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_cluster_grants_nothing_for_the_longest_ttl() {
    let server = EtcdServer::start();
    let config = pawl_backends::etcd::EtcdConfig {
        max_ttl: pawl_lock::Ttl::try_new(Duration::from_secs(5)).unwrap(),
        ..super::bench::config(server.url())
    };
    let (a, b) = (Sidecar::new(config.clone()), Sidecar::new(config.clone()));
    let hold = attempt(5);
    let granted = a.take(&hold).await;
    b.refused(&attempt(5)).await;
    tokio::task::block_in_place(|| server.replace());
    let start = Instant::now();
    let error = loop {
        match b.ask(&attempt(5)).await {
            Err(error) if error.reason() == Some("EtcdRestored") => break error,
            Err(_) => assert!(start.elapsed() < PATIENCE),
            Ok(acquired) => panic!("{acquired:?}"),
        }
        sleep(Duration::from_millis(20)).await;
    };
    assert_eq!(error.category(), ErrorCategory::Unavailable);
    let noticed = Instant::now();
    // A sidecar that did not know the earlier cluster learns of it from the first one.
    let fresh = Sidecar::new(config);
    let error = fresh.fails(&attempt(5)).await;
    assert_eq!(error.reason(), Some("EtcdRestored"), "{error}");
    let next = b.take_in_the_end(&attempt(5)).await;
    assert!(noticed.elapsed() > Duration::from_secs(4), "it was granted");
    assert!(next.token > granted.token);
}

/// After a restore, the record reaches the revision that a sidecar has cached, with other content.
/// Neither the cluster id nor the revision shows that restore.
#[tokio::test(flavor = "multi_thread")]
async fn a_revision_from_before_a_restore_is_not_written_on() {
    for is_idle in [true, false] {
        let server = EtcdServer::start();
        let mut b = Sidecar::at(server.url());
        b.backend.check().await.unwrap();
        tokio::task::block_in_place(|| server.back_up());

        // Two writes.
        let hold = attempt(30);
        b.let_go(&hold, b.take_in_the_end(&hold).await).await;
        let start = Instant::now();
        while is_idle && !b.backend.disconnect() {
            assert!(start.elapsed() < PATIENCE, "it stays connected");
            sleep(Duration::from_millis(100)).await;
        }
        b.stop_background_work();

        // Two other writes.
        tokio::task::block_in_place(|| server.restore());
        let a = Sidecar::at(server.url());
        a.backend.abandon(&abandonment(&hold)).await.unwrap();
        a.take(&attempt(30)).await;

        let start = Instant::now();
        let acquired = loop {
            match b.ask(&attempt(30)).await {
                Ok(acquired) => break acquired,
                Err(error) => assert!(start.elapsed() < PATIENCE, "{error}"),
            }
            sleep(Duration::from_millis(20)).await;
        };
        assert!(matches!(acquired, AcquireResponse::Busy(_)), "{acquired:?}");
    }
}

/// A cluster without space grants and renews nothing. A record stays, because its deletion would lose its token.
#[tokio::test]
async fn a_cluster_without_space_changes_no_record() {
    let server = server(&["--quota-backend-bytes=200000"]);
    let (a, b) = (Sidecar::at(server.url()), Sidecar::at(server.url()));
    let hold = attempt(60);
    let granted = a.take(&hold).await;
    b.refused(&waiting(60)).await;
    let value = BASE64_STANDARD.encode(vec![b'x'; 60_000]);
    let start = Instant::now();
    loop {
        let put = json!({"key": BASE64_STANDARD.encode("other"), "value": value});
        if server.try_call("kv/put", &put).await.0 != 200 {
            break;
        }
        assert!(start.elapsed() < PATIENCE, "it is never full");
    }
    let findings = a.backend.check().await.unwrap();
    let is_full = |finding: &Finding| finding.reason == "BackendFull" && finding.is_fatal;
    assert!(findings.iter().any(is_full), "{findings:?}");
    let error = a.renew(&hold, granted).await.unwrap_err();
    assert_eq!(error.category(), ErrorCategory::Full, "{error}");
    let other = pawl_lock::backend::AcquireRequest {
        key: pawl_lock::Key::try_new("other").unwrap(),
        ..attempt(60)
    };
    let error = a.fails(&other).await;
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Full, CallOutcome::NotApplied)
    );
    a.backend
        .release(&super::bench::release(&hold, granted))
        .await
        .unwrap_err();
    assert_eq!(a.backend.inspect(&hold.key).await.unwrap().holders.len(), 1);
}
