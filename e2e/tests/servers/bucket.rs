//! Tests of the backend `bucket`.

use std::{sync::Arc, time::Duration};

use pawl_backends::{
    Login, Scope,
    bucket::{Bucket, BucketConfig},
};
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, acquire_request, wait_for},
    server::{
        bucket::{self, BucketServer},
        certs::CertificateAuthority,
        proxy::{ROUND_TRIP_TIME, TcpProxy, count_round_trips},
    },
};
use pawl_kit::secrets::{Fingerprint, Secret};
use pawl_lock::{
    Namespace, PolicyName,
    backend::{ErrorCategory, RenewResponse},
    profile::BackendProfile,
    record::{FloorRecord, MAX_RECORD_BYTES, RecordCodec as _},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    task::JoinSet,
};

mod azure;
mod ceph;
mod clocks;
mod conformance;
mod hardened;
mod lists;
mod minio;
mod nemesis;
mod on_call;
mod proxy;
mod races;
mod recordings;
mod sidecars;
mod stub;
mod tokens;

const KEY: &str = "key/a";

fn config(port: u16) -> BucketConfig {
    let namespace = Namespace::try_new("team").unwrap();
    let policy = PolicyName::try_new("jobs").unwrap();
    bucket::config(port, &Scope::for_policy(&namespace, &policy))
}

fn spawn_backend(config: BucketConfig) -> BackendHandle {
    BackendHandle::spawn(Arc::new(Bucket::open(config)))
}

/// Asserts that both an acquire and the check fail with an error that contains `expected` and no
/// secret.
async fn assert_refused(config: BucketConfig, category: ErrorCategory, expected: &str) {
    let sidecar = spawn_backend(config);
    for error in [
        sidecar.expect_error(&acquire_request(KEY)).await,
        sidecar.backend.check().await.unwrap_err(),
    ] {
        assert_eq!(error.category(), category, "{error}");
        assert!(error.to_string().contains(expected), "{error}");
        assert!(!format!("{error:?}").contains("secret-of"), "{error:?}");
    }
}

#[tokio::test]
async fn a_cycle_takes_two_round_trips_and_four_for_a_new_key() {
    let server = BucketServer::minio(None);
    let latency_proxy = TcpProxy::start_with_delay(server.port(), ROUND_TRIP_TIME).await;
    let a = spawn_backend(config(latency_proxy.port()));
    let cycle = async |number: u32| {
        let hold = acquire_request(&format!("key/{number}"));
        let granted = a.expect_granted(&hold).await;
        a.expect_released(&hold, granted.token).await;
    };

    // Both measurements use the same keys, so the keys are new only in the first.
    assert_eq!(count_round_trips(cycle).await, 4);
    assert_eq!(
        count_round_trips(cycle).await,
        BackendProfile::BUCKET.round_trips
    );
}

#[tokio::test]
async fn config_errors_are_explained_and_a_new_secret_is_used_immediately() {
    let authority = CertificateAuthority::new("Test");
    let server = BucketServer::minio(Some(&authority.issue(&["127.0.0.1"])));
    let endpoint = Some(format!("https://127.0.0.1:{}", server.port()));
    let mut valid = BucketConfig {
        endpoint,
        ..config(server.port())
    };
    let tls = authority.client_config(None);
    valid.tls = Arc::new(move || Ok(Arc::clone(&tls)));

    let url = "s3://missing".to_owned();
    let region = Some("us-west-2".to_owned());
    assert_refused(
        BucketConfig {
            url,
            ..valid.clone()
        },
        ErrorCategory::Config,
        "does not exist",
    )
    .await;
    assert_refused(
        BucketConfig {
            region,
            ..valid.clone()
        },
        ErrorCategory::Config,
        "correct region",
    )
    .await;

    let url = "gs://locks".to_owned();
    assert_refused(
        BucketConfig {
            url,
            ..valid.clone()
        },
        ErrorCategory::Config,
        "JSON key",
    )
    .await;

    let secret_file = Arc::new(parking_lot::Mutex::new("secret-of-yesterday"));
    let file_for_login = Arc::clone(&secret_file);
    let file_for_fingerprint = Arc::clone(&secret_file);
    valid.login = Arc::new(move || {
        Ok(Some(Login {
            username: "pawl".to_owned(),
            password: Secret::new(file_for_login.lock().to_owned()),
        }))
    });
    valid.secrets_fingerprint =
        Arc::new(move || Some(Fingerprint::from_content(&*file_for_fingerprint.lock())));
    assert_refused(
        valid.clone(),
        ErrorCategory::Config,
        "rejected the credentials:",
    )
    .await;

    let a = spawn_backend(valid);
    a.expect_error(&acquire_request(KEY)).await;
    let [_key_id, (_, correct_secret)] = bucket::CREDENTIALS_ENV;
    *secret_file.lock() = correct_secret;
    a.backend.check().await.unwrap();
    a.expect_granted(&acquire_request(KEY)).await;
}

/// A stub imitates servers that the tests cannot run: S3 with Object Lock, or for an identity
/// without permissions or with an expired token, a plain web server, and S3 clones that mishandle
/// preconditions.
#[tokio::test]
async fn servers_that_cannot_store_locks_are_reported() {
    let denied = (403, "<Code>AccessDenied</Code>");
    let expired = (400, "<Code>ExpiredToken</Code><Token-0>secret-of");
    let missing = (404, "<Code>NoSuchKey</Code>");
    let object_lock = (
        400,
        "<Code>InvalidRequest</Code><Message>Content-MD5 OR x-amz-checksum- HTTP header is \
         required for Put Object requests with Object Lock parameters</Message>",
    );
    let key_denied = (
        403,
        "<Code>AccessDenied</Code><Message>User: pod is not authorized to perform: \
         kms:GenerateDataKey on this resource</Message>",
    );
    for (get_response, put_response, category, expected) in [
        (
            missing,
            (412, ""),
            ErrorCategory::Config,
            "valid precondition (If-Match)",
        ),
        (denied, denied, ErrorCategory::Config, "get, put and delete"),
        (
            missing,
            object_lock,
            ErrorCategory::Config,
            "set checksum: SHA256",
        ),
        (
            missing,
            key_denied,
            ErrorCategory::Config,
            "grant kms:GenerateDataKey",
        ),
        (
            expired,
            expired,
            ErrorCategory::Config,
            "credentials as expired",
        ),
        (
            (404, "<html>"),
            (405, "<html>"),
            ErrorCategory::Config,
            "check the endpoint",
        ),
        (missing, (200, ""), ErrorCategory::Unsafe, "two holders"),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut server = JoinSet::new();
        server.spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let is_get = stream.read_u8().await.unwrap() == b'G';
                let (status, body) = if is_get { get_response } else { put_response };
                let length = body.len();
                let response = format!("HTTP/1.1 {status} X\r\nETag: \"1\"\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}");
                stream.write_all(response.as_bytes()).await.unwrap();
                drop(stream.read_to_end(&mut Vec::new()).await);
            }
        });

        assert_refused(config(port), category, expected).await;
    }
}

#[tokio::test]
async fn a_deleted_or_invalid_object_is_noticed() {
    let server = BucketServer::minio(None);
    let a = spawn_backend(config(server.port()));
    let hold = acquire_request(KEY).with_ttl(Duration::from_secs(5));
    let granted = a.expect_granted(&hold).await;
    a.renew(&hold, granted.token).await;

    let object = server.list_objects("key-a-").remove(0);
    let path = format!("/{}", object.replace(',', "%2C"));
    server.request("DELETE", &path, "").unwrap();
    wait_for("the holder to notice the deletion")
        .within(hold.ttl.as_duration())
        .every(Duration::from_millis(200))
        .until(async || a.renew(&hold, granted.token).await == RenewResponse::NotOwner)
        .await;

    for (value, expected) in [
        (r#"{"format":1,"#.to_owned(), "cannot parse it"),
        (
            " ".repeat(MAX_RECORD_BYTES + 1),
            "bytes long, which exceeds the limit",
        ),
    ] {
        server.request("PUT", &path, &value).unwrap();
        let error = a.expect_error(&acquire_request(KEY)).await.to_string();
        assert!(
            error.contains(expected) && error.contains(&format!("s3://locks/{object}")),
            "{error}"
        );
        assert_eq!(server.request("GET", &path, ""), Some(value));
    }
}

#[tokio::test]
async fn unused_objects_are_deleted_only_if_the_server_supports_conditional_deletes() {
    let minio = BucketServer::minio(None);
    let seaweed = BucketServer::seaweed();
    let mut sidecars = Vec::new();
    let minio_findings = ["SweepForbidden", "PreconditionsUnsafe"];
    for (server, expected) in [(&minio, &minio_findings[..]), (&seaweed, &[])] {
        let a = spawn_backend(BucketConfig {
            unused_after: Duration::from_secs(2),
            ..config(server.port())
        });
        let findings = a.backend.check().await.unwrap();
        assert_eq!(
            findings
                .iter()
                .map(|finding| finding.reason)
                .collect::<Vec<_>>(),
            expected
        );
        assert!(server.list_objects("probe.").is_empty());

        let free = acquire_request("free");
        let granted = a.expect_granted(&free).await;
        a.expect_released(&free, granted.token).await;
        a.expect_granted(&acquire_request(KEY)).await;
        sidecars.push((a, granted.token));
    }

    wait_for("the unused object to be deleted")
        .every(Duration::from_millis(300))
        .until(async || seaweed.list_objects("free-").is_empty())
        .await;
    assert_eq!(minio.list_objects("free-").len(), 1);

    let floor = seaweed
        .request("GET", "/pawl/team%2Cjobs/floor", "")
        .unwrap();
    let floor = FloorRecord::parse(floor.as_bytes()).unwrap();
    let (_, seaweed_token) = &sidecars[1];
    assert!(floor.token >= seaweed_token.millis(), "{floor:?}");

    for (a, token) in sidecars {
        assert!(a.expect_granted(&acquire_request("free")).await.token > token);
        a.expect_busy(&acquire_request(KEY)).await;
    }
}
