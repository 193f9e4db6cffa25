//! A mutating webhook for pods, which stands in for that of another product.

#![allow(
    clippy::unwrap_used,
    reason = "a test fails if its webhook cannot start"
)]

use std::{
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use rustls::{
    ServerConfig, ServerConnection, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use serde_json::{Value, json};

use super::certs::{CertificateAuthority, TlsIdentity};

/// Returns the JSON patch for a pod.
pub type PodPatch = fn(&Value) -> Value;

/// The webhook server. Dropping this value stops its thread.
pub struct PodWebhook {
    authority: CertificateAuthority,
    address: SocketAddr,
    is_stopping: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl PodWebhook {
    /// Starts the server on `ip`, which must be an address of this machine that the API server can
    /// reach.
    pub fn start(ip: IpAddr, patch: PodPatch) -> Self {
        let authority = CertificateAuthority::new("webhook");
        let tls = server_config(&authority.issue(&[&ip.to_string()]));
        let listener = TcpListener::bind((ip, 0)).unwrap();
        let address = listener.local_addr().unwrap();

        let is_stopping = Arc::new(AtomicBool::new(false));
        let should_stop = Arc::clone(&is_stopping);
        let thread = std::thread::spawn(move || {
            for stream in listener.incoming() {
                if should_stop.load(Ordering::Relaxed) {
                    return;
                }
                let result =
                    stream.and_then(|stream| serve_review(stream, Arc::clone(&tls), patch));
                if let Err(error) = result {
                    println!("the test's webhook: {error}");
                }
            }
        });

        Self {
            authority,
            address,
            is_stopping,
            thread: Some(thread),
        }
    }

    /// Returns the manifest of a `MutatingWebhookConfiguration` for one `operation`, such as
    /// `CREATE`, on the pods that have `label`. Webhooks are called in the order of their `name`.
    pub fn configuration(&self, name: &str, operation: &str, label: &str) -> String {
        json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration",
            "metadata": {"name": name},
            "webhooks": [{
                "name": "injector.example.org", "admissionReviewVersions": ["v1"], "sideEffects": "None",
                "failurePolicy": "Fail", "reinvocationPolicy": "Never",
                "clientConfig": {
                    "url": format!("https://{}/", self.address),
                    "caBundle": BASE64_STANDARD.encode(self.authority.certificate()),
                },
                "objectSelector": {"matchExpressions": [{"key": label, "operator": "Exists"}]},
                "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": [operation], "resources": ["pods"]}],
            }],
        })
        .to_string()
    }
}

impl Drop for PodWebhook {
    fn drop(&mut self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        // Wake the thread, which is blocked in `accept`. Connecting fails if the thread has already
        // exited.
        let _ = TcpStream::connect(self.address);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn server_config(identity: &TlsIdentity) -> Arc<ServerConfig> {
    let certificate = CertificateDer::from_pem_slice(identity.certificate.as_bytes()).unwrap();
    let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes()).unwrap();
    let provider = pawl_kit::tls::provider();
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)
        .unwrap();
    Arc::new(config)
}

/// Reads one `AdmissionReview` request from a connection, and responds with a patch.
fn serve_review(stream: TcpStream, tls: Arc<ServerConfig>, patch: PodPatch) -> io::Result<()> {
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    let connection = ServerConnection::new(tls).map_err(io::Error::other)?;
    let mut reader = BufReader::new(StreamOwned::new(connection, stream));

    let mut length = 0;
    loop {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        let line = line.trim().to_ascii_lowercase();
        if line.is_empty() {
            break;
        }
        if let Some(value) = line.strip_prefix("content-length:") {
            length = value.trim().parse().map_err(io::Error::other)?;
        }
    }

    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;

    let review: Value = serde_json::from_slice(&body)?;
    let patch = patch(&review["request"]["object"]).to_string();
    let response = json!({
        "apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview",
        "response": {
            "uid": review["request"]["uid"], "allowed": true,
            "patchType": "JSONPatch", "patch": BASE64_STANDARD.encode(patch),
        },
    })
    .to_string();
    let head = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
        response.len()
    );

    let stream = reader.get_mut();
    stream.write_all((head + &response).as_bytes())?;
    stream.conn.send_close_notify();
    stream.flush()
}
