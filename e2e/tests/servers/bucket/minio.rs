//! Tests of what is special about MinIO.

use hyper::{Method, StatusCode};
use pawl_e2e::{
    harness::wait_for,
    http::HttpConnection,
    server::bucket::{BucketServer, CREDENTIALS_ENV},
    sidecar::SidecarProcess,
};
use pawl_lock::backend::ErrorCategory;
use serde_json::{Value, json};

use super::{assert_refused, config};

fn spec(server: &BucketServer, purpose: &str) -> Value {
    json!({"purpose": purpose, "backend": server.backend(), "lease": {"ttl": "1m"}})
}

async fn start_sidecar(spec: &Value) -> SidecarProcess {
    let environment = CREDENTIALS_ENV.map(|(name, value)| (name, value.into()));
    SidecarProcess::start_with_env(&environment, "pod", spec).await
}

async fn lock(sidecar: &SidecarProcess, key: &str) -> (StatusCode, String) {
    let mut caller = sidecar.connect().await.unwrap();
    let path = SidecarProcess::lock_path(key);
    let response = caller.send(Method::POST, &path, r#"{"wait":"10s"}"#).await;
    let (status, body) = response.unwrap();
    (status, String::from_utf8_lossy(&body).into_owned())
}

/// Waits until the sidecar's status contains all of `texts`.
async fn wait_for_status(sidecar: &SidecarProcess, texts: &[&str]) {
    wait_for("the status")
        .until_ok(async || {
            let mut admin = HttpConnection::open(sidecar.admin).await.unwrap();
            let (_, status) = admin.send(Method::GET, "/status", "").await.unwrap();
            let status = String::from_utf8_lossy(&status).into_owned();
            let has_all = texts.iter().all(|text| status.contains(text));
            has_all.then_some(()).ok_or(status)
        })
        .await;
}

#[tokio::test]
async fn minio_is_best_effort_and_refused_for_correctness() {
    let server = BucketServer::minio(None);
    let assert_lock_is_refused = async |sidecar: &SidecarProcess| {
        let (status, body) = lock(sidecar, "refused").await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{body}");
        assert!(body.contains("set purpose: Efficiency"), "{body}");
    };

    let sidecar = start_sidecar(&spec(&server, "Correctness")).await;
    assert_lock_is_refused(&sidecar).await;
    assert!(server.list_objects("refused").is_empty());

    sidecar.edit_policy(&spec(&server, "Efficiency"));
    let warning = [
        r#""BestEffort""#,
        "PreconditionsUnsafe",
        r#""isFatal":false"#,
    ];
    wait_for_status(&sidecar, &warning).await;
    let (status, body) = lock(&sidecar, "granted").await;
    assert_eq!(status, StatusCode::OK, "{body}");

    sidecar.edit_policy(&spec(&server, "Correctness"));
    wait_for_status(
        &sidecar,
        &["PreconditionsUnsafe", "set purpose: Efficiency"],
    )
    .await;
    assert_lock_is_refused(&sidecar).await;
}

#[tokio::test]
async fn a_bucket_at_its_quota_is_full() {
    let server = BucketServer::minio(None);
    let path = "/../minio/admin/v3/set-bucket-quota?bucket=locks";
    let quota = json!({"quota": 1, "size": 1, "quotatype": "hard"});
    server.request("PUT", path, &quota.to_string()).unwrap();

    assert_refused(config(server.port()), ErrorCategory::Full, "out of space").await;
}
