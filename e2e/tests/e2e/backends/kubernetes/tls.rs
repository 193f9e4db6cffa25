//! A handshake with the API server that fails is explained, with the remedy.

use std::sync::Arc;

use pawl_backends::{Scope, kubernetes::Kubernetes};
use pawl_e2e::server::certs::{Authority, Identity};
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

use crate::backends::kubernetes::{bench::shared, fixture};

fn der(certificate: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()
}

/// The error of a check at this address, by a client that trusts this certificate.
async fn refused(url: &str, trusted: &str) -> BackendError {
    let mut access = kube::Config::new(url.parse().unwrap());
    access.root_cert = Some(vec![der(trusted).to_vec()]);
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

/// A port where each connection is served like this.
async fn port<F>(serve: impl Fn(TcpStream) -> F + Send + 'static) -> (u16, JoinSet<()>)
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

/// A port that shows this certificate.
async fn with_certificate(identity: &Identity) -> (u16, JoinSet<()>) {
    let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![der(&identity.certificate)], key)
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    port(move |stream| {
        let accepted = acceptor.accept(stream);
        async move { drop(accepted.await) }
    })
    .await
}

#[tokio::test]
async fn plain_text_and_tls_are_distinguished() {
    let authority = Authority::new("ours").certificate();
    let (plain, _tasks) = port(|mut stream| async move {
        let _ = stream.read_u8().await;
        let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
    })
    .await;
    let error = refused(&format!("https://127.0.0.1:{plain}"), &authority).await;
    assert!(error.to_string().contains("does not speak TLS"), "{error}");
    let encrypted = format!("http://127.0.0.1:{}", shared().port());
    let error = refused(&encrypted, &authority).await;
    assert!(error.to_string().contains("write https://"), "{error}");
}

#[tokio::test]
async fn a_certificate_that_is_not_trusted_is_explained() {
    let (ours, stranger) = (Authority::new("ours"), Authority::new("another"));
    let own = Authority::self_signed(&["127.0.0.1"]);
    for (identity, trusted, why) in [
        (
            stranger.issue(&["127.0.0.1"], false),
            ours.certificate(),
            "(unknown_ca)",
        ),
        (own.clone(), ours.certificate(), "self-signed"),
        (own.clone(), own.certificate.clone(), "self-signed"),
        (
            ours.issue(&["127.0.0.2"], false),
            ours.certificate(),
            "tls-server-name",
        ),
    ] {
        let (port, _tasks) = with_certificate(&identity).await;
        let error = refused(&format!("https://127.0.0.1:{port}"), &trusted).await;
        assert!(error.to_string().contains(why), "{error}");
    }
}
