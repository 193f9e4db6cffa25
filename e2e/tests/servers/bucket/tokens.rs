//! Tests of a cloud identity whose token service fails. A stub imitates AWS's STS.

use std::{ffi::OsString, future::pending, sync::Arc, time::Duration};

use hyper::{Method, StatusCode};
use parking_lot::Mutex;
use pawl_e2e::{
    harness::wait_for,
    server::bucket::{BucketServer, CREDENTIALS_ENV},
    sidecar::{SidecarProcess, requests::call},
};
use pawl_kit::clock::Clock;
use serde_json::json;
use tempfile::NamedTempFile;

use super::stub::StubServer;

#[derive(Clone, Copy, Debug)]
enum TokenService {
    /// Issues a token that the bucket accepts.
    Working,
    /// Issues a token that the bucket rejects, as it would an expired one.
    Stale,
    /// Issues that token too, but takes longer than a request waits for it.
    SlowAndStale,
    Failing(u16, &'static str),
    Silent,
}

async fn respond(service: TokenService) -> (u16, String) {
    let [(_, key_id), (_, secret)] = CREDENTIALS_ENV;
    let secret = match service {
        TokenService::Working => secret,
        TokenService::Stale => "stale",
        TokenService::SlowAndStale => {
            tokio::time::sleep(Duration::from_millis(1_200)).await;
            "stale"
        }
        TokenService::Failing(status, code) => return (status, format!("<Code>{code}</Code>")),
        TokenService::Silent => pending().await,
    };

    // A token is refreshed in its last five minutes.
    let expiry = Clock::system().wall().plus(Duration::from_mins(4));
    let expiry = jiff::Timestamp::from_second(expiry.unix_seconds()).unwrap();
    let body = format!(
        "<Response><AssumeRoleWithWebIdentityResult><Credentials>\
         <AccessKeyId>{key_id}</AccessKeyId><SecretAccessKey>{secret}</SecretAccessKey>\
         <SessionToken></SessionToken><Expiration>{expiry}</Expiration>\
         </Credentials></AssumeRoleWithWebIdentityResult></Response>"
    );
    (200, body)
}

/// A sidecar that gets its tokens from the stub.
struct Pod {
    sidecar: SidecarProcess,
    service: Arc<Mutex<TokenService>>,
    _stub: StubServer,
    _token_file: NamedTempFile,
}

impl Pod {
    async fn start(server: &BucketServer, service: TokenService) -> Self {
        let service = Arc::new(Mutex::new(service));
        let shared = Arc::clone(&service);
        let stub = StubServer::start(move |_| respond(*shared.lock())).await;
        let stub_url = OsString::from(format!("http://127.0.0.1:{}", stub.port));

        let token_file = NamedTempFile::new().unwrap();
        let environment = [
            ("AWS_WEB_IDENTITY_TOKEN_FILE", token_file.path().into()),
            ("AWS_ROLE_ARN", "arn:aws:iam::1:role/pod".into()),
            ("AWS_ENDPOINT_URL_STS", stub_url.clone()),
            ("AWS_METADATA_ENDPOINT", stub_url),
        ];
        let spec = json!({"backend": server.backend()});

        Self {
            sidecar: SidecarProcess::start_with_env(&environment, "pod", &spec).await,
            service,
            _stub: stub,
            _token_file: token_file,
        }
    }

    /// Changes the service, and waits until `object_store` wants a new token again.
    async fn set_service(&self, service: TokenService) {
        *self.service.lock() = service;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }

    /// Asserts the response to an acquire of a new key.
    async fn assert_lock(&self, wait: &str, expected_status: StatusCode, expected_text: &str) {
        let path = SidecarProcess::lock_path(&format!("key-{}", rand::random::<u64>()));
        let mut caller = self.sidecar.connect().await.unwrap();
        let request = json!({"wait": wait}).to_string();
        let (status, body) = caller.send(Method::POST, &path, request).await.unwrap();

        let body = String::from_utf8_lossy(&body);
        let service = *self.service.lock();
        assert_eq!(status, expected_status, "{service:?}: {body}");
        assert!(body.contains(expected_text), "{service:?}: {body}");
    }
}

#[tokio::test]
async fn a_valid_token_is_used_while_its_refresh_fails() {
    let server = BucketServer::minio(None);
    for failure in [TokenService::Failing(503, ""), TokenService::Silent] {
        let pod = Pod::start(&server, TokenService::Working).await;
        pod.assert_lock("10s", StatusCode::OK, "leaseId").await;

        pod.set_service(failure).await;
        pod.assert_lock("10s", StatusCode::OK, "leaseId").await;
    }
}

#[tokio::test]
async fn a_slow_service_delivers_its_token_before_the_old_one_expires() {
    let server = BucketServer::minio(None);
    let pod = Pod::start(&server, TokenService::Working).await;
    pod.assert_lock("10s", StatusCode::OK, "leaseId").await;

    // The bucket tells the two tokens apart by rejecting the new one.
    pod.set_service(TokenService::SlowAndStale).await;
    let path = SidecarProcess::lock_path("a");
    wait_for("the new token to be used")
        .until(async || {
            let response = call(&pod.sidecar, "GET", &path, "").await;
            response.body["code"] == "backend_config"
        })
        .await;
}

#[tokio::test]
async fn a_token_that_has_expired_is_blamed_on_its_service() {
    let server = BucketServer::minio(None);
    let unavailable = StatusCode::SERVICE_UNAVAILABLE;
    let pod = Pod::start(&server, TokenService::Stale).await;
    pod.assert_lock("10s", unavailable, "rejected the credentials")
        .await;

    let failure = TokenService::Failing(400, "IDPCommunicationError");
    pod.set_service(failure).await;
    let expected = "temporarily unavailable (400 IDPCommunicationError)";
    pod.assert_lock("1s", unavailable, expected).await;

    pod.set_service(TokenService::Working).await;
    pod.assert_lock("10s", StatusCode::OK, "leaseId").await;
}
