//! A webhook that adds the containers of a service mesh to pods, in the same order as Istio does.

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
use pawl_e2e::{
    cluster::images::TOOLS,
    server::certs::{CertificateAuthority, TlsIdentity},
};
use rustls::{
    ServerConfig, ServerConnection, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use serde_json::{Value, json};

/// The name of Istio's webhook configuration. With this name, the API server calls the webhooks in
/// the same order as in a real cluster.
pub(super) const CONFIGURATION_NAME: &str = "istio-sidecar-injector";

/// The label that selects pods for the mesh. Its value says whether the proxy is a native sidecar.
pub(super) const MESH_LABEL: &str = "mesh.example.org/native";

/// The port on which the proxy receives the pod's outbound connections.
pub(super) const PROXY_PORT: u16 = 15_001;

/// The proxy's user id, whose connections are not intercepted.
pub(super) const PROXY_USER: u32 = 1337;

/// The webhook server. Dropping this value stops its thread.
pub(super) struct MeshInjector {
    authority: CertificateAuthority,
    address: SocketAddr,
    is_stopping: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl MeshInjector {
    /// Starts the server on `ip`, which must be an address of this machine that the API server can
    /// reach.
    pub(super) fn start(ip: IpAddr) -> Self {
        let authority = CertificateAuthority::new("mesh");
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
                let result = stream.and_then(|stream| serve_review(stream, Arc::clone(&tls)));
                if let Err(error) = result {
                    println!("the mesh's webhook: {error}");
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

    /// Returns the manifest of the `MutatingWebhookConfiguration`.
    pub(super) fn configuration(&self) -> String {
        json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration",
            "metadata": {"name": CONFIGURATION_NAME},
            "webhooks": [{
                "name": "injector.example.org", "admissionReviewVersions": ["v1"], "sideEffects": "None",
                "failurePolicy": "Fail", "reinvocationPolicy": "Never",
                "clientConfig": {
                    "url": format!("https://{}/", self.address),
                    "caBundle": BASE64_STANDARD.encode(self.authority.certificate()),
                },
                "objectSelector": {"matchExpressions": [{"key": MESH_LABEL, "operator": "Exists"}]},
                "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}],
            }],
        })
        .to_string()
    }
}

impl Drop for MeshInjector {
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
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)
        .unwrap();
    Arc::new(config)
}

/// Reads one `AdmissionReview` request from a connection, and responds with a patch.
fn serve_review(stream: TcpStream, tls: Arc<ServerConfig>) -> io::Result<()> {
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
    let patch = mesh_patch(&review["request"]["object"]).to_string();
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

/// Returns the JSON patch that adds the validation container and the proxy to a pod.
fn mesh_patch(pod: &Value) -> Value {
    let container = |name: &str, user: u32, script: &str| {
        json!({
            "name": name, "image": TOOLS, "imagePullPolicy": "IfNotPresent", "command": ["/bin/bash", "-c", script],
            "securityContext": {
                "runAsNonRoot": true, "runAsUser": user,
                "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]},
            },
        })
    };
    let prepend = |container: &Value| json!({"op": "add", "path": "/spec/initContainers/0", "value": container});

    // The validation container holds up the pod until the iptables rules are installed, which it
    // detects by no longer reaching the API server.
    let wait_for_rules = "while (exec 3<>/dev/tcp/$KUBERNETES_SERVICE_HOST/$KUBERNETES_SERVICE_PORT) 2>/dev/null; do sleep 0.1; done";
    let validation = container("istio-validation", PROXY_USER + 1, wait_for_rules);
    let forward = format!("exec socat TCP-LISTEN:{PROXY_PORT},fork,reuseaddr TCP:redis:6379");
    let mut proxy = container("istio-proxy", PROXY_USER, &forward);

    if pod["metadata"]["labels"][MESH_LABEL] == "true" {
        proxy["restartPolicy"] = "Always".into();
        let probe = format!("exec 3<>/dev/tcp/127.0.0.1/{PROXY_PORT}");
        proxy["startupProbe"] =
            json!({"exec": {"command": ["/bin/bash", "-c", probe]}, "periodSeconds": 1});
        json!([prepend(&proxy), prepend(&validation)])
    } else {
        json!([prepend(&validation), {"op": "add", "path": "/spec/containers/-", "value": proxy}])
    }
}
