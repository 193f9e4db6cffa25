//! Tests of buckets that demand encryption headers or checksums.

use std::ffi::OsString;

use hyper::{Method, StatusCode};
use pawl_backends::bucket::BucketConfig;
use pawl_e2e::{
    harness::acquire_request,
    server::bucket::{self, BucketServer, KMS_KEY_ID},
    sidecar::SidecarProcess,
};
use pawl_lock::backend::ErrorCategory;
use serde_json::{Value, json};

use super::{KEY, assert_refused, config, spawn_backend};

/// Starts a sidecar with these fields in `spec.backend.bucket`, and acquires a lock. Returns the
/// status and the body of the response.
pub(super) async fn try_lock(
    mut fields: Value,
    environment: &[(&str, OsString)],
) -> (StatusCode, String) {
    fields["url"] = bucket::URL.into();
    fields["region"] = bucket::REGION.into();
    let spec = json!({"backend": {"bucket": fields}});
    let sidecar = SidecarProcess::start_with_env(environment, "pod", &spec).await;

    // Each sidecar is killed while it holds its lock, so each needs a key of its own.
    let path = SidecarProcess::lock_path(&format!("key-{}", sidecar.pid()));
    let mut caller = sidecar.connect().await.unwrap();
    let response = caller.send(Method::POST, &path, r#"{"wait":"3s"}"#).await;
    let (status, body) = response.unwrap();
    (status, String::from_utf8_lossy(&body).into_owned())
}

#[tokio::test]
async fn a_policy_that_demands_encryption_is_met_by_following_the_error() {
    let server = BucketServer::minio(None);
    let policy = json!({"Version": "2012-10-17", "Statement": [
        {
            "Effect": "Allow", "Principal": "*", "Action": "s3:*",
            "Resource": ["arn:aws:s3:::locks", "arn:aws:s3:::locks/*"],
        },
        {
            "Effect": "Deny", "Principal": "*", "Action": "s3:PutObject",
            "Resource": "arn:aws:s3:::locks/*",
            "Condition": {"Null": {"s3:x-amz-server-side-encryption": "true"}},
        },
    ]});
    server
        .request("PUT", "?policy=", &policy.to_string())
        .unwrap();

    // MinIO applies a bucket's policy only to anonymous requests.
    let anonymous = [("AWS_SKIP_SIGNATURE", "true".into())];
    let mut fields = json!({"endpoint": format!("http://127.0.0.1:{}", server.port())});
    let (_, refusal) = try_lock(fields.clone(), &anonymous).await;
    assert!(refusal.contains("set serverSideEncryption"), "{refusal}");

    fields["serverSideEncryption"] = "aws:kms".into();
    fields["kmsKeyId"] = KMS_KEY_ID.into();
    fields["checksum"] = "SHA256".into();
    let (status, body) = try_lock(fields, &anonymous).await;
    assert_eq!(status, StatusCode::OK, "{body}");

    let object = server.list_objects("key-").remove(0).replace(',', "%2C");
    let headers = server.object_headers(&format!("/{object}"));
    for expected in [KMS_KEY_ID, "x-amz-checksum-sha256: "] {
        assert!(headers.contains(expected), "{headers}");
    }
}

/// The ETag of an encrypted object is no hash of its content, and the new headers must be signed.
#[tokio::test]
async fn encrypted_locks_exclude_each_other_and_an_unknown_key_is_reported() {
    let server = BucketServer::minio(None);
    let with_key = |key: &str| BucketConfig {
        server_side_encryption: Some("aws:kms".to_owned()),
        kms_key_id: Some(key.to_owned()),
        checksum: Some("SHA256".to_owned()),
        ..config(server.port())
    };

    assert_refused(with_key("unknown"), ErrorCategory::Config, "kmsKeyId").await;

    let [a, b] = [(); 2].map(|()| spawn_backend(with_key(KMS_KEY_ID)));
    let hold = acquire_request(KEY);
    let granted = a.expect_granted(&hold).await;
    b.expect_busy(&acquire_request(KEY)).await;
    a.expect_released(&hold, granted.token).await;
    assert!(b.expect_granted(&acquire_request(KEY)).await.token > granted.token);
}
