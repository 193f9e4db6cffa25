//! Tests of the records that unfinished attempts leave behind, and of manually edited records.

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use pawl_backends::etcd::EtcdConfig;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, TIMEOUT, assert_extended, wait_for},
    server::{
        etcd::EtcdServer,
        proxy::{ProxyFault, TcpProxy},
    },
};
use pawl_lock::backend::{AbandonResponse, AcquireResponse, ErrorCategory, RenewResponse};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::fixture::{attempt_with_ttl_secs, config, spawn_backend, spawn_backend_at};

const RECORD_KEY: &str = "pawl/lock/=faults|key/a";
const BASE_KEY: &str = "pawl/base/=faults|";

async fn get_value(server: &EtcdServer, key: &str) -> String {
    let request = json!({"key": BASE64_STANDARD.encode(key)});
    let response = server.call("kv/range", &request).await;
    let value = response["kvs"][0]["value"].as_str().unwrap();
    String::from_utf8(BASE64_STANDARD.decode(value).unwrap()).unwrap()
}

async fn put_value(server: &EtcdServer, key: &str, value: &[u8]) {
    let key = BASE64_STANDARD.encode(key);
    let value = BASE64_STANDARD.encode(value);
    server
        .call("kv/put", &json!({"key": key, "value": value}))
        .await;
}

/// The response to an acquire is lost. Abandoning the attempt settles it and frees the key.
#[tokio::test]
async fn a_grant_whose_response_was_lost_is_abandoned() {
    let server = EtcdServer::start();
    let proxy = TcpProxy::start(server.port()).await;
    let a = spawn_backend_at(format!("http://127.0.0.1:{}", proxy.port()));
    let b = spawn_backend_at(server.url());
    let warm_up = attempt_with_ttl_secs(30);
    let granted = a.expect_granted(&warm_up).await;
    a.expect_released(&warm_up, granted.token).await;

    proxy.set_fault(ProxyFault::DelayResponses);
    let lost = attempt_with_ttl_secs(30);
    let result = timeout(Duration::from_millis(500), a.backend.acquire(&lost)).await;
    assert!(result.is_err(), "{result:?}");
    b.expect_busy(&attempt_with_ttl_secs(30)).await;

    proxy.set_fault(ProxyFault::None);
    assert_eq!(a.abandon(&lost).await, AbandonResponse::Settled);
    b.expect_granted(&attempt_with_ttl_secs(30)).await;
}

/// An attempt whose response was lost and that is never abandoned expires after its ttl. A renewed
/// hold of the same sidecar survives.
#[tokio::test]
async fn a_forgotten_attempt_expires_while_a_renewed_hold_survives() {
    let server = EtcdServer::start();
    let proxy = TcpProxy::start(server.port()).await;
    let a = spawn_backend_at(format!("http://127.0.0.1:{}", proxy.port()));
    let b = spawn_backend_at(server.url());
    let kept = attempt_with_ttl_secs(2).with_key("kept");
    let granted = a.expect_granted(&kept).await;

    proxy.set_fault(ProxyFault::DelayResponses);
    let result = timeout(
        Duration::from_millis(500),
        a.backend.acquire(&attempt_with_ttl_secs(2)),
    )
    .await;
    assert!(result.is_err(), "{result:?}");
    proxy.set_fault(ProxyFault::None);
    b.expect_busy(&attempt_with_ttl_secs(2)).await;

    wait_for("the forgotten attempt to expire")
        .within(TIMEOUT * 2)
        .every(Duration::from_millis(300))
        .until(async || {
            assert_extended(a.renew(&kept, granted.token).await);
            matches!(
                b.backend.acquire(&attempt_with_ttl_secs(2)).await,
                Ok(AcquireResponse::Granted(_))
            )
        })
        .await;

    b.expect_busy(&attempt_with_ttl_secs(2).with_key("kept"))
        .await;
}

/// An unreadable record stops its own key, and an unreadable base key stops all keys.
#[tokio::test]
async fn an_unreadable_value_is_refused_and_left_unchanged() {
    let server = EtcdServer::start();
    let running = spawn_backend_at(server.url());
    running.expect_granted(&attempt_with_ttl_secs(60)).await;
    let values = [
        (r#"{"format":2}"#, "has format version 2"),
        ("hello", "cannot parse it"),
    ];

    for (etcd_key, key) in [(RECORD_KEY, "key/a"), (BASE_KEY, "key/b")] {
        let unaffected = attempt_with_ttl_secs(60).with_key(&format!("beside/{key}"));
        running.expect_granted(&unaffected).await;

        for (value, expected) in values {
            put_value(&server, etcd_key, value.as_bytes()).await;
            for sidecar in [&running, &spawn_backend_at(server.url())] {
                let error = sidecar
                    .expect_error(&attempt_with_ttl_secs(60).with_key(key))
                    .await;
                assert_eq!(error.category(), ErrorCategory::Config, "{error}");
                assert!(error.to_string().contains(expected), "{error}");
            }
            assert_eq!(get_value(&server, etcd_key).await, value);
        }
    }
}

#[tokio::test]
async fn the_largest_stored_token_does_not_overflow() {
    let server = EtcdServer::start();
    let mut record = json!(pawl_lock::record::LockRecord::default());
    record["key"] = "key/a".into();
    record["token"] = u64::MAX.into();
    put_value(&server, RECORD_KEY, record.to_string().as_bytes()).await;

    let sidecar = spawn_backend_at(server.url());
    let error = sidecar.expect_error(&attempt_with_ttl_secs(60)).await;
    assert!(
        error.to_string().contains("tokens are exhausted"),
        "{error}"
    );
}

/// When the record of a held key is deleted, the holder notices within one ttl, even if its watch
/// reports nothing.
#[tokio::test]
async fn a_deleted_record_is_noticed_within_a_ttl() {
    let server = EtcdServer::start();
    let a = spawn_backend_at(server.url());
    let hold = attempt_with_ttl_secs(3);
    let granted = a.expect_granted(&hold).await;
    assert_extended(a.renew(&hold, granted.token).await);

    let key = json!({"key": BASE64_STANDARD.encode(RECORD_KEY)});
    server.call("kv/deleterange", &key).await;
    wait_for("the holder to notice the deletion")
        .within(Duration::from_secs(3))
        .every(Duration::from_millis(200))
        .until(async || a.renew(&hold, granted.token).await == RenewResponse::NotOwner)
        .await;
}

/// The records of unused keys are deleted, and tokens keep increasing.
#[tokio::test]
async fn unused_keys_leave_nothing_behind() {
    const KEYS: usize = 700;
    let server = EtcdServer::start();
    let a = spawn_backend(EtcdConfig {
        unused_after: Duration::from_secs(2),
        ..config(server.url())
    });

    let mut last = None;
    for number in 0..KEYS {
        let hold = attempt_with_ttl_secs(60).with_key(&format!("fresh/{number}"));
        let granted = a.expect_granted(&hold).await;
        a.expect_released(&hold, granted.token).await;
        last = Some(granted.token);
    }

    let held = attempt_with_ttl_secs(60);
    a.expect_granted(&held).await;
    wait_for("the unused records to be deleted")
        .within(TIMEOUT * 2)
        .every(Duration::from_millis(300))
        .until(async || server.versions("pawl/lock/").await.len() <= 1)
        .await;

    let again = a
        .expect_granted(&attempt_with_ttl_secs(60).with_key("fresh/0"))
        .await;
    assert!(Some(again.token) > last);
    spawn_backend_at(server.url())
        .expect_busy(&attempt_with_ttl_secs(60))
        .await;
}

mod essential {
    use pawl_e2e::samples::{FLOOR, count_additions, read_and_rewrite_lock, read_samples};

    use super::*;

    #[tokio::test]
    async fn the_samples_are_understood_and_keep_their_additions() {
        let server = EtcdServer::start();
        for sample in read_samples("lock.json") {
            put_value(&server, RECORD_KEY, sample.as_bytes()).await;

            read_and_rewrite_lock(&spawn_backend_at(server.url()), "key/a").await;

            let rewritten = get_value(&server, RECORD_KEY).await;
            assert_eq!(count_additions(&rewritten), count_additions(&sample));
        }

        for sample in read_samples("etcd-base.json") {
            put_value(&server, BASE_KEY, sample.as_bytes()).await;

            // The sample is from another cluster, so the sidecar records a restore in it.
            let sidecar = spawn_backend_at(server.url());
            let error = sidecar.expect_error(&attempt_with_ttl_secs(60)).await;
            assert!(error.recovers_at().is_some(), "{error}");

            let rewritten = get_value(&server, BASE_KEY).await;
            assert_ne!(rewritten, sample);
            assert_eq!(count_additions(&rewritten), count_additions(&sample));
            let rewritten: Value = serde_json::from_str(&rewritten).unwrap();
            assert_eq!(rewritten["floor"], FLOOR);
        }
    }
}
