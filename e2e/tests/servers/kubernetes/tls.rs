//! Tests that a failed TLS handshake with the API server is explained, together with its fix.

use std::sync::Arc;

use pawl_backends::{Scope, kubernetes::Kubernetes};
use pawl_e2e::server::certs::{CertificateAuthority, TlsIdentity};
use pawl_lock::{
    Backend as _, BackendError,
    backend::{CallOutcome, ErrorCategory},
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};
use tokio_rustls::TlsAcceptor;

use super::fixture::{self, shared_server};

fn parse_certificate(certificate: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()
}

/// Checks the server at `url` with a client that trusts the certificate `trusted`, and returns the
/// TLS error.
async fn expect_tls_error(url: &str, trusted: &str) -> BackendError {
    let mut access = kube::Config::new(url.parse().unwrap());
    access.root_cert = Some(vec![parse_certificate(trusted).to_vec()]);
    let scope = Scope::with_prefix("tls").unwrap();
    let backend = Kubernetes::open(fixture::config(access, &scope));

    let error = backend.check().await.unwrap_err();
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Tls, CallOutcome::NotApplied),
        "{error}"
    );
    error
}

/// Listens on a free port, and handles each connection with `serve`.
async fn listen<F>(serve: impl Fn(TcpStream) -> F + Send + 'static) -> (u16, JoinSet<()>)
where
    F: Future<Output = ()> + Send,
{
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            serve(stream).await;
        }
    });
    (port, tasks)
}

/// Listens on a free port, and presents this certificate in each TLS handshake.
async fn listen_with_certificate(identity: &TlsIdentity) -> (u16, JoinSet<()>) {
    let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes()).unwrap();
    let provider = pawl_kit::tls::provider();
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![parse_certificate(&identity.certificate)], key)
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));

    listen(move |stream| {
        let accepted = acceptor.accept(stream);
        async move { drop(accepted.await) }
    })
    .await
}

#[tokio::test]
async fn plain_text_and_tls_are_distinguished() {
    let authority = CertificateAuthority::new("ours").certificate();
    let (plain_port, _tasks) = listen(|mut stream| async move {
        let _ = stream.read_u8().await;
        let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
    })
    .await;
    let error = expect_tls_error(&format!("https://127.0.0.1:{plain_port}"), &authority).await;
    assert!(error.to_string().contains("does not use TLS"), "{error}");

    let http_url_of_tls_port = format!("http://127.0.0.1:{}", shared_server().port());
    let error = expect_tls_error(&http_url_of_tls_port, &authority).await;
    assert!(error.to_string().contains("use https://"), "{error}");
}

#[tokio::test]
async fn an_untrusted_certificate_is_explained() {
    let authority = CertificateAuthority::new("ours");
    let other_authority = CertificateAuthority::new("another");
    let self_signed = CertificateAuthority::self_signed(&["127.0.0.1"]);
    for (identity, trusted, expected) in [
        (
            other_authority.issue(&["127.0.0.1"]),
            authority.certificate(),
            "(unknown_ca)",
        ),
        (self_signed.clone(), authority.certificate(), "self-signed"),
        (
            self_signed.clone(),
            self_signed.certificate.clone(),
            "self-signed",
        ),
        (
            authority.issue(&["127.0.0.2"]),
            authority.certificate(),
            "tls-server-name",
        ),
    ] {
        let (port, _tasks) = listen_with_certificate(&identity).await;
        let error = expect_tls_error(&format!("https://127.0.0.1:{port}"), &trusted).await;
        assert!(error.to_string().contains(expected), "{error}");
    }
}
