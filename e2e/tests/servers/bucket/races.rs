//! Tests of servers that check a precondition and then write, without a lock.

use std::{collections::HashSet, sync::Arc, time::Duration};

use hyper::{Method, header, http::request::Parts};
use parking_lot::Mutex;
use pawl_e2e::server::bucket::BucketServer;
use pawl_lock::backend::ErrorCategory;

use super::{assert_refused, config, spawn_backend, stub::StubServer};

#[tokio::test]
async fn an_old_seaweedfs_is_refused() {
    let server = BucketServer::old_seaweed();
    let expected = "upgrade SeaweedFS to 4.18";
    assert_refused(config(server.port()), ErrorCategory::Unsafe, expected).await;
}

/// A server that enforces the preconditions of all writes that do not overlap.
#[derive(Default)]
struct RacyBucket {
    objects: HashSet<String>,
    /// The time between the check of a precondition and the write.
    write_time: Duration,
}

async fn respond(bucket: Arc<Mutex<RacyBucket>>, request: Parts) -> (u16, String) {
    let path = request.uri.path();
    let exists = bucket.lock().objects.contains(path);
    let is_met = match request.headers.get(header::IF_MATCH) {
        Some(e_tag) => exists && e_tag == "\"1\"",
        None => !exists || !request.headers.contains_key(header::IF_NONE_MATCH),
    };

    match request.method {
        _ if !is_met => return (412, String::new()),
        Method::GET if !exists => return (404, "<Code>NoSuchKey</Code>".to_owned()),
        Method::DELETE => drop(bucket.lock().objects.remove(path)),
        Method::PUT => {
            let write_time = bucket.lock().write_time;
            if !write_time.is_zero() {
                tokio::time::sleep(write_time).await;
            }
            bucket.lock().objects.insert(path.to_owned());
        }
        _ => {}
    }
    (200, String::new())
}

#[tokio::test]
async fn an_unknown_server_that_loses_a_race_stays_refused() {
    let bucket = Arc::new(Mutex::new(RacyBucket::default()));
    let shared = Arc::clone(&bucket);
    let server = StubServer::start(move |request| respond(Arc::clone(&shared), request)).await;
    let assert_unsafe = |error: pawl_lock::BackendError| {
        assert_eq!(error.category(), ErrorCategory::Unsafe, "{error}");
        assert!(error.to_string().contains("concurrent"), "{error}");
    };

    bucket.lock().write_time = Duration::from_millis(300);
    let a = spawn_backend(config(server.port));
    assert_unsafe(a.backend.check().await.unwrap_err());

    // A later race that happens to have one winner proves nothing.
    bucket.lock().write_time = Duration::ZERO;
    assert_unsafe(a.backend.check().await.unwrap_err());

    let b = spawn_backend(config(server.port));
    b.backend.check().await.unwrap();
}

#[tokio::test]
async fn a_server_that_keeps_the_losers_of_the_race_waiting_is_accepted() {
    let bucket = Arc::new(Mutex::new(RacyBucket::default()));
    let server = StubServer::start(move |request: Parts| {
        let bucket = Arc::clone(&bucket);
        async move {
            let path = request.uri.path();
            let is_loser = request.headers.contains_key(header::IF_NONE_MATCH)
                && path.contains("probe.")
                && bucket.lock().objects.contains(path);
            if is_loser {
                std::future::pending::<()>().await;
            }
            respond(bucket, request).await
        }
    })
    .await;

    let sidecar = spawn_backend(config(server.port));
    let check = tokio::time::timeout(Duration::from_secs(30), sidecar.backend.check());
    check.await.unwrap().unwrap();
}
