//! Records of unfinished attempts, and edited records.

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use pawl_backends::etcd::EtcdConfig;
use pawl_e2e::server::{
    etcd::EtcdServer,
    proxy::{Fault, Proxy},
};
use pawl_lock::{
    Backend, Key,
    backend::{AbandonResponse, AcquireRequest, AcquireResponse, ErrorCategory, RenewResponse},
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::bench::{PATIENCE, Sidecar, abandonment, attempt, config, on_key};

const RECORD: &str = "pawl/lock/=faults|key/a";

async fn put(server: &EtcdServer, value: &[u8]) {
    let (key, value) = (
        BASE64_STANDARD.encode(RECORD),
        BASE64_STANDARD.encode(value),
    );
    server
        .call("kv/put", &json!({"key": key, "value": value}))
        .await;
}

/// The answer to an acquire is lost. The abandonment is settled, and the key is free.
#[tokio::test]
async fn a_grant_whose_answer_was_lost_is_abandoned() {
    let server = EtcdServer::start();
    let proxy = Proxy::start(server.port()).await;
    let a = Sidecar::at(format!("http://127.0.0.1:{}", proxy.port()));
    let b = Sidecar::at(server.url());
    let warm = attempt(30);
    let granted = a.take(&warm).await;
    a.let_go(&warm, granted).await;

    proxy.set(Fault::HoldAnswers);
    let lost = attempt(30);
    let asked = timeout(Duration::from_millis(500), a.ask(&lost)).await;
    assert!(asked.is_err(), "{asked:?}");
    b.refused(&attempt(30)).await;
    proxy.set(Fault::None);
    let abandoned = Backend::abandon(&*a.backend, &abandonment(&lost)).await;
    assert_eq!(abandoned.unwrap(), AbandonResponse::Settled);
    b.take(&attempt(30)).await;
}

/// An attempt whose answer was lost, and that is never given up, ends with its ttl. A live hold of the same sidecar stays.
#[tokio::test]
async fn a_forgotten_attempt_ends_and_a_live_hold_does_not() {
    let server = EtcdServer::start();
    let proxy = Proxy::start(server.port()).await;
    let a = Sidecar::at(format!("http://127.0.0.1:{}", proxy.port()));
    let b = Sidecar::at(server.url());
    let kept = AcquireRequest {
        key: Key::try_new("kept").unwrap(),
        ..attempt(2)
    };
    let granted = a.take(&kept).await;
    proxy.set(Fault::HoldAnswers);
    let asked = timeout(Duration::from_millis(500), a.ask(&attempt(2))).await;
    assert!(asked.is_err(), "{asked:?}");
    proxy.set(Fault::None);
    b.refused(&attempt(2)).await;
    let start = Instant::now();
    loop {
        let renewed = a.renew(&kept, granted).await.unwrap();
        assert!(
            matches!(renewed, RenewResponse::Extended { .. }),
            "{renewed:?}"
        );
        if matches!(b.ask(&attempt(2)).await, Ok(AcquireResponse::Granted(_))) {
            break;
        }
        assert!(start.elapsed() < PATIENCE * 2, "the key is never free");
        sleep(Duration::from_millis(300)).await;
    }
    let other = AcquireRequest {
        hold: attempt(2).hold,
        ..kept
    };
    b.refused(&other).await;
}

/// A record is JSON that people can read. Fields that this version does not know are kept, a newer format is not touched, and what is no
/// record is named.
#[tokio::test]
async fn records_are_readable_and_kept() {
    let server = EtcdServer::start();
    let (a, b) = (Sidecar::at(server.url()), Sidecar::at(server.url()));
    let hold = attempt(60);
    let granted = a.take(&hold).await;
    let read = async || {
        let key = json!({"key": BASE64_STANDARD.encode(RECORD)});
        let answer = server.call("kv/range", &key).await;
        let value = answer["kvs"][0]["value"].as_str().unwrap().to_owned();
        let value = BASE64_STANDARD.decode(value).unwrap();
        serde_json::from_slice::<Value>(&value).unwrap()
    };
    let mut record = read().await;
    assert_eq!(record["claims"][0]["owner"], "somebody", "{record}");
    record["claims"][0]["colour"] = "blue".into();
    put(&server, record.to_string().as_bytes()).await;
    a.renew(&hold, granted).await.unwrap();
    let mut record = read().await;
    assert_eq!(record["claims"][0]["colour"], "blue", "{record}");
    record["format"] = 2.into();
    for (value, expected) in [
        (record.to_string(), "has the format 2"),
        ("hello".to_owned(), "not a record of Pawl"),
    ] {
        put(&server, value.as_bytes()).await;
        for sidecar in [&a, &b] {
            let error = sidecar.fails(&attempt(60)).await;
            assert_eq!(error.category(), ErrorCategory::Config);
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}

/// Somebody deletes the record of a held key. The owner hears it within a ttl, also if its watch told nothing.
#[tokio::test]
async fn a_deleted_record_is_noticed_within_a_ttl() {
    let server = EtcdServer::start();
    let a = Sidecar::at(server.url());
    let hold = attempt(3);
    let granted = a.take(&hold).await;
    assert!(matches!(
        a.renew(&hold, granted).await,
        Ok(RenewResponse::Extended { .. })
    ));
    let key = json!({"key": BASE64_STANDARD.encode(RECORD)});
    server.call("kv/deleterange", &key).await;
    let start = Instant::now();
    while a.renew(&hold, granted).await.unwrap() != RenewResponse::NotOwner {
        assert!(start.elapsed() < Duration::from_secs(3), "it is still held");
        sleep(Duration::from_millis(200)).await;
    }
}

/// The records of unused keys are deleted, and tokens climb all the same.
#[tokio::test]
async fn unused_keys_leave_nothing_behind() {
    const KEYS: usize = 700;
    let server = EtcdServer::start();
    let a = Sidecar::new(EtcdConfig {
        unused_after: Duration::from_secs(2),
        ..config(server.url())
    });
    let mut last = None;
    for number in 0..KEYS {
        let hold = on_key(&format!("fresh/{number}"), attempt(60));
        let granted = a.take(&hold).await;
        a.let_go(&hold, granted).await;
        last = Some(granted.token);
    }
    let held = attempt(60);
    a.take(&held).await;
    let start = Instant::now();
    while server.versions("pawl/lock/").await.len() > 1 {
        assert!(start.elapsed() < PATIENCE * 2, "the records stay");
        sleep(Duration::from_millis(300)).await;
    }
    let again = a.take(&on_key("fresh/0", attempt(60))).await;
    assert!(Some(again.token) > last);
    Sidecar::at(server.url()).refused(&attempt(60)).await;
}

#[tokio::test]
async fn keys_of_the_earlier_format_are_refused_with_the_command_that_removes_them() {
    let server = EtcdServer::start();
    let key = json!({"key": BASE64_STANDARD.encode("pawl/=faults|key/a\ttoken")});
    server.call("kv/put", &key).await;
    let a = Sidecar::at(server.url());
    let error = a.fails(&attempt(60)).await.to_string();
    assert!(
        error.contains("etcdctl del --prefix 'pawl/=faults|'"),
        "{error}"
    );
    server.call("kv/deleterange", &key).await;
    a.take(&attempt(60)).await;
}
