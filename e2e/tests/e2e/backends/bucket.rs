//! Tests of the backend `bucket`, in addition to the conformance suite.

use std::{sync::Arc, time::Duration};

use pawl_backends::{
    Login, Scope,
    bucket::{Bucket, BucketConfig},
};
use pawl_e2e::server::{
    bucket::{self, BucketServer},
    certs::Authority,
    distance::{Distance, round_trips},
};
use pawl_kit::secrets::{Fingerprint, Secret};
use pawl_lock::{
    backend::{ErrorCategory, RenewResponse},
    profile::BackendProfile,
    record::{FloorRecord, MAX_BYTES, RecordCodec as _},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    task::JoinSet,
    time::{Instant, sleep},
};

use super::etcd::bench::{PATIENCE, Sidecar, attempt, on_key};

fn config(port: u16) -> BucketConfig {
    let (namespace, policy) = (
        pawl_lock::Namespace::try_new("team"),
        pawl_lock::PolicyName::try_new("jobs"),
    );
    bucket::config(port, &Scope::of(&namespace.unwrap(), &policy.unwrap()))
}

fn sidecar(config: BucketConfig) -> Sidecar {
    Sidecar::of(Arc::new(Bucket::open(config)))
}

/// Both the check and an acquire fail with this text.
async fn is_refused(config: BucketConfig, category: ErrorCategory, says: &str) {
    let sidecar = sidecar(config);
    for error in [
        sidecar.fails(&attempt(60)).await,
        sidecar.backend.check().await.unwrap_err(),
    ] {
        assert_eq!(error.category(), category, "{error}");
        assert!(error.to_string().contains(says), "{error}");
        assert!(!format!("{error:?}").contains("secret-of"), "{error:?}");
    }
}

#[tokio::test]
async fn a_cycle_is_two_round_trips_and_three_for_an_unknown_key() {
    let server = BucketServer::minio(None);
    let far = Distance::to(server.port()).await;
    let a = sidecar(config(far.port()));
    let cycle = async |number: u32| {
        let hold = on_key(&format!("key/{number}"), attempt(60));
        a.let_go(&hold, a.take(&hold).await).await;
    };
    assert_eq!(round_trips(cycle).await, 3);
    assert_eq!(round_trips(cycle).await, BackendProfile::BUCKET.round_trips);
}

#[tokio::test]
async fn faults_of_the_policy_are_named_and_a_new_secret_is_used_at_once() {
    let authority = Authority::new("Test");
    let server = BucketServer::minio(Some(&authority.issue(&["127.0.0.1"], false)));
    let endpoint = Some(format!("https://127.0.0.1:{}", server.port()));
    let mut good = BucketConfig {
        endpoint,
        ..config(0)
    };
    let tls = authority.client(None);
    good.tls = Arc::new(move || Ok(Arc::clone(&tls)));
    let (url, region) = ("s3://missing".to_owned(), Some("us-west-2".to_owned()));
    is_refused(
        BucketConfig {
            url,
            ..good.clone()
        },
        ErrorCategory::Config,
        "does not exist",
    )
    .await;
    is_refused(
        BucketConfig {
            region,
            ..good.clone()
        },
        ErrorCategory::Config,
        "correct region",
    )
    .await;
    let url = "gs://locks".to_owned();
    is_refused(
        BucketConfig {
            url,
            ..good.clone()
        },
        ErrorCategory::Config,
        "JSON key",
    )
    .await;
    let file = Arc::new(parking_lot::Mutex::new("secret-of-yesterday"));
    let (content, version) = (Arc::clone(&file), Arc::clone(&file));
    good.login = Arc::new(move || {
        Ok(Some(Login {
            username: "pawl".to_owned(),
            password: Secret::new(content.lock().to_owned()),
        }))
    });
    good.files = Arc::new(move || Some(Fingerprint::of(&*version.lock())));
    is_refused(
        good.clone(),
        ErrorCategory::Config,
        "refuses the credentials",
    )
    .await;
    let a = sidecar(good);
    a.fails(&attempt(60)).await;
    *file.lock() = bucket::IDENTITY[1].1;
    a.backend.check().await.unwrap();
    a.take(&attempt(60)).await;
}

/// The answers of servers that are not at hand: S3 for an identity without rights or with an expired token, a web server, and a
/// clone that ignores conditions.
#[tokio::test]
async fn servers_that_cannot_keep_locks_are_named() {
    let (denied, expired) = (
        (403, "<Code>AccessDenied</Code>"),
        (400, "<Code>ExpiredToken</Code><Token-0>secret-of"),
    );
    for (to_get, to_put, category, says) in [
        (
            (404, "<Code>NoSuchKey</Code>"),
            (412, ""),
            ErrorCategory::Config,
            "(If-Match) holds",
        ),
        (denied, denied, ErrorCategory::Config, "get, put and delete"),
        (
            expired,
            expired,
            ErrorCategory::Config,
            "expired credentials",
        ),
        (
            (404, "<html>"),
            (405, "<html>"),
            ErrorCategory::Config,
            "check endpoint",
        ),
        (
            (404, "<Code>NoSuchKey</Code>"),
            (200, ""),
            ErrorCategory::Unsafe,
            "two holders",
        ),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut server = JoinSet::new();
        server.spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let (status, body) = if stream.read_u8().await.unwrap() == b'G' { to_get } else { to_put };
                let length = body.len();
                let answer = format!("HTTP/1.1 {status} X\r\nETag: \"1\"\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}");
                stream.write_all(answer.as_bytes()).await.unwrap();
                drop(stream.read_to_end(&mut Vec::new()).await);
            }
        });
        is_refused(config(port), category, says).await;
    }
}

#[tokio::test]
async fn an_object_that_is_deleted_or_no_record_is_noticed() {
    let server = BucketServer::minio(None);
    let a = sidecar(config(server.port()));
    let hold = attempt(5);
    let granted = a.take(&hold).await;
    a.renew(&hold, granted).await.unwrap();
    let object = server.objects("key-a-").remove(0);
    let path = format!("/{}", object.replace(',', "%2C"));
    server.request("DELETE", &path, "").unwrap();
    let start = Instant::now();
    while a.renew(&hold, granted).await.unwrap() != RenewResponse::NotOwner {
        assert!(start.elapsed() < hold.ttl.as_duration(), "it is still held");
        sleep(Duration::from_millis(200)).await;
    }
    for (value, says) in [
        (r#"{"format":1,"#.to_owned(), "not a record of Pawl"),
        (" ".repeat(MAX_BYTES + 1), "bytes, more than"),
    ] {
        server.request("PUT", &path, &value).unwrap();
        let error = a.fails(&attempt(60)).await.to_string();
        assert!(
            error.contains(says) && error.ends_with(&format!("aws s3 rm s3://locks/{object}")),
            "{error}"
        );
        assert_eq!(server.request("GET", &path, ""), Some(value));
    }
}

#[tokio::test]
async fn unused_objects_are_deleted_only_where_the_server_compares_versions() {
    let (minio, seaweed) = (BucketServer::minio(None), BucketServer::seaweed());
    let mut sidecars = Vec::new();
    for (server, expected) in [(&minio, &["SweepForbidden"][..]), (&seaweed, &[])] {
        let a = sidecar(BucketConfig {
            unused_after: Duration::from_secs(2),
            ..config(server.port())
        });
        let findings = a.backend.check().await.unwrap();
        assert_eq!(
            findings
                .iter()
                .map(|found| found.reason)
                .collect::<Vec<_>>(),
            expected
        );
        assert!(server.objects("probe.").is_empty());
        let free = on_key("free", attempt(60));
        let granted = a.take(&free).await;
        a.let_go(&free, granted).await;
        a.take(&attempt(60)).await;
        sidecars.push((a, granted.token));
    }
    let start = Instant::now();
    while !seaweed.objects("free-").is_empty() {
        assert!(start.elapsed() < PATIENCE, "the object stays");
        sleep(Duration::from_millis(300)).await;
    }
    assert_eq!(minio.objects("free-").len(), 1);
    let floor = seaweed
        .request("GET", "/pawl/team%2Cjobs/floor", "")
        .unwrap();
    let floor = FloorRecord::parse(floor.as_bytes()).unwrap();
    assert!(floor.token >= sidecars[1].1.get(), "{floor:?}");
    for (a, token) in sidecars {
        assert!(a.take(&on_key("free", attempt(60))).await.token > token);
        a.refused(&attempt(60)).await;
    }
}
