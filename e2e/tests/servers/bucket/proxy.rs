//! Tests of a bucket behind an HTTP proxy.

use std::ffi::OsString;

use hyper::StatusCode;
use pawl_e2e::server::{
    bucket::{BucketServer, CREDENTIALS_ENV},
    certs::CertificateAuthority,
    http_proxy::HttpProxy,
};
use serde_json::json;

use super::hardened::try_lock;

/// An address that leads to this machine on Linux, but is not a loopback address, for which the
/// sidecar would skip the proxy.
const HOST: &str = "0.0.0.0";

#[tokio::test]
async fn the_proxy_is_used_unless_no_proxy_lists_the_server() {
    let authority = CertificateAuthority::new("Test");
    let server = BucketServer::minio(Some(&authority.issue(&[HOST])));
    let trust_store = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&trust_store, authority.certificate()).unwrap();

    let proxy = HttpProxy::start("pawl", "right");
    let proxy_address = format!("127.0.0.1:{}", proxy.port());
    let lock = async |password: &str, no_proxy: &str| {
        let mut environment = Vec::from(CREDENTIALS_ENV.map(|(name, value)| (name, value.into())));
        environment.extend([
            ("SSL_CERT_FILE", OsString::from(trust_store.path())),
            (
                "HTTPS_PROXY",
                format!("http://pawl:{password}@{proxy_address}").into(),
            ),
            ("NO_PROXY", no_proxy.into()),
        ]);
        let endpoint = format!("https://{HOST}:{}", server.port());
        try_lock(json!({"endpoint": endpoint}), &environment).await
    };

    let (status, body) = lock("hunter2", HOST).await;
    assert_eq!(status, StatusCode::OK, "{body}");
    assert!(!proxy.log().contains("CONNECT 0."), "{}", proxy.log());

    let (status, body) = lock("right", "example.com").await;
    assert_eq!(status, StatusCode::OK, "{body}");
    assert!(proxy.log().contains("CONNECT 0."), "{}", proxy.log());

    let (status, body) = lock("hunter2", "example.com").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{body}");
    assert!(
        body.contains(&proxy_address) && !body.contains("hunter2"),
        "{body}"
    );
}
