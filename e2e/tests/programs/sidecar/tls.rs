//! Tests that every backend with a `tls` setting verifies the issuer, the name and the validity
//! period of the server's certificate, and never falls back to plaintext. Each backend's own tests
//! show that a valid certificate works.

use std::sync::Arc;

use hyper::Method;
use pawl_e2e::{
    harness::wait_for,
    server::{
        certs::{CertificateAuthority, TlsIdentity},
        postgres::{PostgresOptions, PostgresServer},
    },
    sidecar::requests::{acquire, call},
    sidecar::{POLICY_NAME, SidecarProcess},
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};
use tokio_rustls::TlsAcceptor;

/// Presents a certificate to every client that connects. Panics if a client accepts it, or starts
/// with anything other than a TLS handshake.
async fn serve_certificate(listener: TcpListener, identity: &TlsIdentity, backend: &str) {
    /// The content type of a TLS handshake record, which is the record's first byte.
    const HANDSHAKE: u8 = 22;

    let certificate = CertificateDer::from_pem_slice(identity.certificate.as_bytes()).unwrap();
    let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes()).unwrap();
    let config = rustls::ServerConfig::builder_with_provider(pawl_kit::tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key);
    let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));

    loop {
        let (mut stream, _) = listener.accept().await.unwrap();

        // A Postgres client first sends an `SSLRequest`, and waits for the reply `S`.
        if backend == "postgres" && stream.read_u64().await.is_ok() {
            drop(stream.write_u8(b'S').await);
        }

        let mut first_byte = [HANDSHAKE];
        drop(stream.peek(&mut first_byte).await);
        assert_eq!(first_byte, [HANDSHAKE], "{backend} sends plaintext");
        assert!(
            acceptor.accept(stream).await.is_err(),
            "{backend} accepts the certificate"
        );
    }
}

fn spec(backend: &str, address: &str) -> Value {
    let mut fields = match backend {
        "redis" => json!({"url": format!("rediss://{address}")}),
        "postgres" => json!({"url": format!("postgres://{address}/app")}),
        "etcd" => json!({"endpoints": [format!("https://{address}")]}),
        "zookeeper" => json!({"servers": [address]}),
        _ => json!({"url": "s3://locks", "endpoint": format!("https://{address}")}),
    };
    fields["tls"] = json!({"caSecretRef": {"name": "ca"}});
    fields["credentialsSecretRef"] = json!({"name": "login"});
    json!({"backend": {backend: fields}})
}

#[tokio::test]
async fn no_backend_uses_a_server_that_cannot_be_trusted() {
    let trusted_ca = CertificateAuthority::new("ours");
    let secrets = tempfile::tempdir().unwrap();
    let directory = secrets.path().join(POLICY_NAME);
    std::fs::create_dir(&directory).unwrap();
    for (file, text) in [
        ("ca.crt", trusted_ca.certificate().as_str()),
        ("username", "app"),
        ("password", "secret"),
    ] {
        std::fs::write(directory.join(file), text).unwrap();
    }

    for (identity, reason) in [
        (
            CertificateAuthority::new("untrusted").issue(&["127.0.0.1"]),
            "unknown_ca",
        ),
        (trusted_ca.issue(&["127.0.0.2"]), "name_mismatch"),
        (
            trusted_ca.issue_expired(&["127.0.0.1"]),
            "certificate_expired",
        ),
    ] {
        for backend in ["redis", "postgres", "etcd", "zookeeper", "bucket"] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let spec = spec(backend, &listener.local_addr().unwrap().to_string());

            let expect_tls_error = async {
                let sidecar = SidecarProcess::start_with_env(
                    &[("PAWL_SECRETS", secrets.path().into())],
                    "pod",
                    &spec,
                )
                .await;
                let mut caller = sidecar.connect().await.unwrap();
                let path = SidecarProcess::lock_path("a");
                let (_, problem) = caller
                    .send(Method::POST, &path, r#"{"wait":"20s"}"#)
                    .await
                    .unwrap();

                let problem: Value = serde_json::from_slice(&problem).unwrap();
                assert_eq!(problem["code"], "backend_tls", "{backend}: {problem}");
                assert!(problem.to_string().contains(reason), "{backend}: {problem}");
            };

            tokio::select! {
                () = serve_certificate(listener, &identity, backend) => {}
                () = expect_tls_error => {}
            }
        }
    }
}

#[tokio::test]
async fn sslmode_enables_verified_tls() {
    let authority = CertificateAuthority::new("ours");
    let server = PostgresServer::start(PostgresOptions {
        tls: Some((authority.issue(&["127.0.0.1"]), authority.certificate())),
        ..PostgresOptions::default()
    });
    let url = format!("{}?sslmode=require", server.url()).replace("://", "://postgres@");
    let spec = json!({"backend": {"postgres": {"url": url}}});

    let distrusting = SidecarProcess::start(&spec).await;
    let refusal = call(&distrusting, "POST", &SidecarProcess::lock_path("a"), "").await;
    assert_eq!(refusal.body["code"], "backend_tls", "{refusal:?}");

    let trust_store = tempfile::NamedTempFile::new().unwrap();
    // Windows saves a file with this mark.
    std::fs::write(&trust_store, format!("\u{feff}{}", authority.certificate())).unwrap();
    let environment = [("SSL_CERT_FILE", trust_store.path().into())];
    let trusting = SidecarProcess::start_with_env(&environment, "trusting", &spec).await;
    acquire(&trusting, "a", r#"{"wait":"20s"}"#).await;

    let is_encrypted = "SELECT DISTINCT ssl FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) \
                        WHERE application_name = 'pawl/trusting'";
    assert_eq!(server.sql(is_encrypted), ["t"]);
}

/// Returns a policy whose address reaches the server, but does not count as the loopback.
fn remote_postgres_spec(server: &PostgresServer, query: &str) -> Value {
    let url = format!("postgres://postgres@0.0.0.0:{}/postgres", server.port());
    json!({"purpose": "Correctness", "backend": {"postgres": {"url": url + query}}})
}

#[tokio::test]
async fn off_the_loopback_postgres_uses_tls_without_an_sslmode() {
    let authority = CertificateAuthority::new("ours");
    let server = PostgresServer::start(PostgresOptions {
        tls: Some((authority.issue(&["0.0.0.0"]), authority.certificate())),
        ..PostgresOptions::default()
    });
    let trust_store = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&trust_store, authority.certificate()).unwrap();

    let environment = [("SSL_CERT_FILE", trust_store.path().into())];
    let spec = remote_postgres_spec(&server, "");
    let sidecar = SidecarProcess::start_with_env(&environment, "remote", &spec).await;
    acquire(&sidecar, "a", r#"{"wait":"20s"}"#).await;

    let is_encrypted = "SELECT DISTINCT ssl FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) \
                        WHERE application_name = 'pawl/remote'";
    assert_eq!(server.sql(is_encrypted), ["t"]);
}

/// The edit keeps the storage location, so a running sidecar accepts it.
#[tokio::test]
async fn a_postgres_without_tls_is_refused_until_the_policy_disables_tls() {
    let server = PostgresServer::start(PostgresOptions::default());
    let sidecar = SidecarProcess::start(&remote_postgres_spec(&server, "")).await;
    let path = SidecarProcess::lock_path("a");

    let refusal = call(&sidecar, "POST", &path, r#"{"wait":"2s"}"#).await;
    assert_eq!(refusal.body["code"], "backend_tls", "{refusal:?}");
    let text = refusal.body.to_string();
    assert!(text.contains("sslmode=disable"), "{text}");

    sidecar.edit_policy(&remote_postgres_spec(&server, "?sslmode=disable"));
    wait_for("a grant")
        .until(async || call(&sidecar, "POST", &path, "").await.status == 200)
        .await;
}
