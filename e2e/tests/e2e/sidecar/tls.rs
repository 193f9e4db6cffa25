//! N4: every backend with a `tls` verifies the authority, the name and the dates of its server's certificate, and never falls back to
//! plain text. The tests of each server show that a good certificate works there.

use std::sync::Arc;

use hyper::Method;
use pawl_e2e::{
    server::certs::{Authority, Identity},
    sidecar::{POLICY, Sidecar},
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};
use tokio_rustls::TlsAcceptor;

/// Shows a certificate to each client. Panics if one accepts it, or sends anything but a handshake.
async fn show(listener: TcpListener, identity: &Identity, backend: &str) {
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
        // Postgres is asked first whether it speaks TLS.
        if backend == "postgres" && stream.read_u64().await.is_ok() {
            drop(stream.write_u8(b'S').await);
        }
        let mut first = [HANDSHAKE];
        drop(stream.peek(&mut first).await);
        assert_eq!(first, [HANDSHAKE], "{backend} sends plain text");
        assert!(
            acceptor.accept(stream).await.is_err(),
            "{backend} accepts it"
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
    let (ours, secrets) = (Authority::new("ours"), tempfile::tempdir().unwrap());
    let folder = secrets.path().join(POLICY);
    std::fs::create_dir(&folder).unwrap();
    for (file, text) in [
        ("ca.crt", ours.certificate().as_str()),
        ("username", "app"),
        ("password", "secret"),
    ] {
        std::fs::write(folder.join(file), text).unwrap();
    }
    for (identity, reason) in [
        (
            Authority::new("strange").issue(&["127.0.0.1"], false),
            "unknown_ca",
        ),
        (ours.issue(&["127.0.0.2"], false), "name_mismatch"),
        (ours.issue(&["127.0.0.1"], true), "certificate_expired"),
    ] {
        for backend in ["redis", "postgres", "etcd", "zookeeper", "bucket"] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let spec = spec(backend, &listener.local_addr().unwrap().to_string());
            let ask = async {
                let sidecar =
                    Sidecar::start_in(&[("PAWL_SECRETS", secrets.path().into())], "pod", &spec)
                        .await;
                let (mut caller, path) = (sidecar.connect().await.unwrap(), Sidecar::lock("a"));
                let (_, problem) = caller
                    .send(Method::POST, &path, r#"{"wait":"20s"}"#)
                    .await
                    .unwrap();
                let problem: Value = serde_json::from_slice(&problem).unwrap();
                assert_eq!(problem["code"], "backend_tls", "{backend}: {problem}");
                assert!(problem.to_string().contains(reason), "{backend}: {problem}");
            };
            tokio::select! {
                () = show(listener, &identity, backend) => {}
                () = ask => {}
            }
        }
    }
}
