//! Tests with servers that pause, crash, lose their data or run out of space.

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use pawl_backends::etcd::EtcdConfig;
use pawl_e2e::{
    harness::{
        AcquireRequestExt as _, BackendHandle, assert_busy, release_request, renew_request, ttl,
        wait_for,
    },
    server::etcd::EtcdServer,
};
use pawl_lock::{
    Deadline,
    backend::{CallOutcome, ErrorCategory, Finding, RenewResponse},
};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::fixture::{
    assert_hold_survives, attempt_with_ttl_secs, config, queued_attempt_with_ttl_secs,
    spawn_backend, spawn_backend_at, start_server,
};

/// The server is paused for longer than the ttl. The hold expires, and only then is the key granted
/// again.
#[tokio::test]
async fn a_pause_longer_than_the_ttl_causes_no_second_holder() {
    let server = EtcdServer::start();
    let a = spawn_backend_at(server.url());
    let b = spawn_backend_at(server.url());
    let hold = attempt_with_ttl_secs(3);
    let requested_at = Instant::now();
    let granted = a.expect_granted(&hold).await;
    let deadline = requested_at + Deadline::validity(hold.ttl);
    b.expect_busy(&attempt_with_ttl_secs(3)).await;

    server.pause();
    let renewal = renew_request(&hold, granted.token);
    let renewed = timeout(Duration::from_millis(500), a.backend.renew(&renewal)).await;
    assert!(!matches!(renewed, Ok(Ok(_))), "{renewed:?}");
    sleep(Duration::from_secs(4)).await;
    server.resume();

    let next = b.acquire_until_granted(&attempt_with_ttl_secs(3)).await;
    assert!(Instant::now() >= deadline);
    assert!(next.token > granted.token);
    assert_eq!(a.renew(&hold, granted.token).await, RenewResponse::NotOwner);
}

/// After a crash and a restart, the server still has the holds and their tokens.
#[tokio::test(flavor = "multi_thread")]
async fn holds_survive_a_server_crash() {
    let server = EtcdServer::start();
    let a = spawn_backend_at(server.url());
    let b = spawn_backend_at(server.url());
    let hold = attempt_with_ttl_secs(30);
    let granted = a.expect_granted(&hold).await;

    tokio::task::block_in_place(|| server.crash_and_restart());
    assert_hold_survives(&a, &hold, granted.token).await;

    b.expect_busy(&attempt_with_ttl_secs(30)).await;
    a.expect_released(&hold, granted.token).await;
    assert!(b.expect_granted(&attempt_with_ttl_secs(30)).await.token > granted.token);
}

/// A sidecar that slept through a restore sees its signs when it wakes up. It pauses grants again
/// only if its own holds could have outlasted the first pause.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_was_handled_causes_no_second_pause() {
    let server = EtcdServer::start();
    let with_max_ttl = |seconds| {
        let mut backend = spawn_backend(EtcdConfig {
            max_ttl: ttl(Duration::from_secs(seconds)),
            ..config(server.url())
        });
        backend.stop_background_task();
        backend
    };
    let [active, idle, idle_with_long_ttl] = [2, 2, 60].map(with_max_ttl);
    active.backend.check().await.unwrap();
    tokio::task::block_in_place(|| server.back_up());

    // All three see revisions that the restored cluster does not reach during the test.
    for _ in 0..20 {
        for sidecar in [&active, &idle, &idle_with_long_ttl] {
            sidecar.abandon(&attempt_with_ttl_secs(2)).await;
        }
    }
    tokio::task::block_in_place(|| server.restore());
    let started = Instant::now();
    active
        .acquire_until_granted(&attempt_with_ttl_secs(2).with_key("active"))
        .await;
    assert!(
        started.elapsed() > Duration::from_secs(2),
        "there was no pause"
    );

    let first_result = async |sidecar: &BackendHandle| {
        wait_for("a grant or a pause")
            .until_ok(
                async || match sidecar.backend.acquire(&attempt_with_ttl_secs(2)).await {
                    Ok(_) => Ok("served"),
                    Err(error) if error.reason() == Some("Recovering") => Ok("paused"),
                    Err(error) => Err(error),
                },
            )
            .await
    };
    assert_eq!(first_result(&idle).await, "served");
    assert_eq!(first_result(&idle_with_long_ttl).await, "paused");
}

/// After a restore, a record reaches the revision that a sidecar has cached, but with different
/// content. Neither the cluster id nor the revision reveals such a restore.
#[tokio::test(flavor = "multi_thread")]
async fn a_revision_cached_before_a_restore_is_not_trusted() {
    for is_idle in [true, false] {
        let server = EtcdServer::start();
        let mut b = spawn_backend_at(server.url());
        // The first sweep writes its record when it starts and when it ends. After the backup,
        // those writes would make the revisions differ, and so reveal the restore.
        wait_for("the first sweep to end")
            .until(async || {
                let range = json!({"key": BASE64_STANDARD.encode("pawl/sweep/=faults")});
                let response = server.call("kv/range", &range).await;
                let value = response["kvs"][0]["value"].as_str().unwrap_or_default();
                let record = BASE64_STANDARD.decode(value).unwrap();
                String::from_utf8_lossy(&record).contains(r#""isRunning":false"#)
            })
            .await;
        tokio::task::block_in_place(|| server.back_up());

        // The acquire and the release are two writes.
        let hold = attempt_with_ttl_secs(30);
        let granted = b.acquire_until_granted(&hold).await;
        b.expect_released(&hold, granted.token).await;
        if is_idle {
            wait_for("the idle backend to disconnect")
                .every(Duration::from_millis(100))
                .until(async || b.backend.disconnect())
                .await;
        }
        b.stop_background_task();

        // After the restore, two different writes lead to the same revision.
        tokio::task::block_in_place(|| server.restore());
        let a = spawn_backend_at(server.url());
        a.abandon(&hold).await;
        a.expect_granted(&attempt_with_ttl_secs(30)).await;

        let try_lock = async || b.backend.acquire(&attempt_with_ttl_secs(30)).await;
        assert_busy(wait_for("an acquire to succeed").until_ok(try_lock).await);
    }
}

/// A cluster that is out of space grants and renews nothing. Even a release fails, because deleting
/// the record would lose its token.
#[tokio::test]
async fn a_cluster_without_space_changes_no_record() {
    let server = start_server(&["--quota-backend-bytes=200000"]);
    let a = spawn_backend_at(server.url());
    let b = spawn_backend_at(server.url());
    let hold = attempt_with_ttl_secs(60);
    let granted = a.expect_granted(&hold).await;
    b.expect_busy(&queued_attempt_with_ttl_secs(60)).await;

    let value = BASE64_STANDARD.encode(vec![b'x'; 60_000]);
    let put = json!({"key": BASE64_STANDARD.encode("other"), "value": value});
    wait_for("the server to run out of space")
        .until(async || {
            let (status, _) = server.try_call("kv/put", &put).await;
            status != 200
        })
        .await;

    let findings = a.backend.check().await.unwrap();
    let is_full = |finding: &Finding| finding.reason == "BackendFull" && finding.is_fatal;
    assert!(findings.iter().any(is_full), "{findings:?}");

    let error = a
        .backend
        .renew(&renew_request(&hold, granted.token))
        .await
        .unwrap_err();
    assert_eq!(error.category(), ErrorCategory::Full, "{error}");
    let other = attempt_with_ttl_secs(60).with_key("other");
    let error = a.expect_error(&other).await;
    // The write that exceeds the quota is applied, and gets the same error.
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Full, CallOutcome::Unknown)
    );

    a.backend
        .release(&release_request(&hold, granted.token))
        .await
        .unwrap_err();
    assert_eq!(a.inspect(&hold.key).await.holders.len(), 1);
}

mod essential {
    use super::*;

    /// A cluster that has lost its data grants nothing until all earlier holds have expired. After
    /// that its tokens are still larger.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_replaced_cluster_grants_nothing_for_the_longest_ttl() {
        let server = EtcdServer::start();
        let config = EtcdConfig {
            max_ttl: ttl(Duration::from_secs(5)),
            ..config(server.url())
        };
        let a = spawn_backend(config.clone());
        let b = spawn_backend(config.clone());
        let hold = attempt_with_ttl_secs(5);
        let granted = a.expect_granted(&hold).await;
        b.expect_busy(&attempt_with_ttl_secs(5)).await;

        tokio::task::block_in_place(|| server.restart_empty());
        let error = wait_for("the backend to detect the replacement")
            .until_ok(async || {
                let error = b.expect_error(&attempt_with_ttl_secs(5)).await;
                if error.reason() == Some("Recovering") {
                    Ok(error)
                } else {
                    Err(error)
                }
            })
            .await;
        assert_eq!(error.category(), ErrorCategory::Unavailable);
        let noticed = Instant::now();

        // A sidecar that never knew the old cluster learns of the replacement from the one that
        // detected it.
        let fresh = spawn_backend(config);
        let error = fresh.expect_error(&attempt_with_ttl_secs(5)).await;
        assert_eq!(error.reason(), Some("Recovering"), "{error}");

        let next = b.acquire_until_granted(&attempt_with_ttl_secs(5)).await;
        assert!(
            noticed.elapsed() > Duration::from_secs(4),
            "the key was granted too early"
        );
        assert!(next.token > granted.token);
    }
}
