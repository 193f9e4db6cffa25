//! Tests that the policies of an injected sidecar cannot send its credentials to a server of their
//! choice (invariant: Confined secrets). `tests/cluster` stages these attacks with real tenants.

use std::{ffi::OsString, path::Path, sync::Arc, time::Duration};

use parking_lot::Mutex;
use pawl_e2e::{
    harness::wait_for,
    server::certs::{CertificateAuthority, TlsIdentity},
    sidecar::{POLICY_NAME, SidecarProcess, requests::call},
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    task::JoinSet,
    time::timeout,
};
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;

const TOKEN: &str = "token-of-the-pod";

/// A server that records what it receives, and always sends the same response.
struct RecordingServer {
    address: String,
    received: Arc<Mutex<String>>,
    _task: JoinSet<()>,
}

impl RecordingServer {
    async fn start(identity: Option<&TlsIdentity>, head: &str, body: &str) -> Self {
        let response = format!(
            "HTTP/1.1 {head}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let tls = identity.map(acceptor);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let received = Arc::<Mutex<String>>::default();

        let log = Arc::clone(&received);
        let mut task = JoinSet::new();
        task.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let exchange = async {
                    let mut stream = match &tls {
                        Some(tls) => Either::Left(tls.accept(stream).await?),
                        None => Either::Right(stream),
                    };
                    let mut request = Vec::with_capacity(8192);
                    stream.read_buf(&mut request).await?;
                    log.lock().push_str(&String::from_utf8_lossy(&request));
                    stream.write_all(response.as_bytes()).await?;
                    stream.shutdown().await
                };
                drop(timeout(Duration::from_secs(5), exchange).await);
            }
        });

        Self {
            address,
            received,
            _task: task,
        }
    }

    fn take_received(&self) -> String {
        std::mem::take(&mut self.received.lock())
    }
}

fn acceptor(identity: &TlsIdentity) -> TlsAcceptor {
    let certificate = CertificateDer::from_pem_slice(identity.certificate.as_bytes()).unwrap();
    let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes()).unwrap();
    let config = rustls::ServerConfig::builder_with_provider(pawl_kit::tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key);
    Arc::new(config.unwrap()).into()
}

/// Writes a file where the webhook mounts it.
fn mount(secrets: &Path, secret: &str, file: &str, text: &str) {
    let directory = secrets.join(POLICY_NAME).join(secret);
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::write(directory.join(file), text).unwrap();
}

/// Starts a sidecar, and returns why it refuses a lock.
async fn refusal(environment: &[(&str, OsString)], backend: Value) -> String {
    let spec = json!({"backend": backend});
    let sidecar = SidecarProcess::start_with_env(environment, "pod", &spec).await;
    let response = call(
        &sidecar,
        "POST",
        &SidecarProcess::lock_path("a"),
        r#"{"wait":"0s"}"#,
    )
    .await;

    assert_eq!(response.status, 503, "{response:?}");
    response.body["detail"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn the_cloud_identity_goes_only_to_listed_hosts_over_https() {
    let authority = CertificateAuthority::new("ours");
    let certificate = authority.issue(&["127.0.0.1"]);
    let secrets = tempfile::tempdir().unwrap();
    mount(secrets.path(), "ca", "ca.crt", &authority.certificate());

    let token = json!({"access_token": TOKEN, "expires_in": 3600}).to_string();
    let metadata = RecordingServer::start(None, "200 OK", &token).await;
    let plain = RecordingServer::start(None, "403 No", "").await;
    let unlisted = RecordingServer::start(Some(&certificate), "403 No", "").await;
    let redirect = format!("307 Moved\r\nLocation: https://{}/locks", unlisted.address);
    let listed = RecordingServer::start(Some(&certificate), &redirect, "").await;

    let environment = |is_untrusted: bool| {
        [
            ("PAWL_UNTRUSTED_POLICIES", is_untrusted.to_string().into()),
            (
                "PAWL_CLOUD_IDENTITY_HOSTS",
                format!("{},{}", listed.address, plain.address).into(),
            ),
            ("PAWL_SECRETS", secrets.path().into()),
            ("GCE_METADATA_HOST", metadata.address.clone().into()),
            ("AZURE_STORAGE_TOKEN", TOKEN.into()),
            ("AWS_ACCESS_KEY_ID", "id".into()),
            ("AWS_SECRET_ACCESS_KEY", "key".into()),
            ("AWS_SESSION_TOKEN", TOKEN.into()),
        ]
    };
    let [trusted, untrusted] = [false, true].map(environment);

    for url in ["s3://locks", "gs://locks", "az://locks"] {
        let over_http =
            json!({"bucket": {"url": url, "endpoint": format!("http://{}", plain.address)}});
        let over_https = |server: &RecordingServer, tls: Value| {
            let endpoint = format!("https://{}", server.address);
            json!({"bucket": {"url": url, "endpoint": endpoint, "tls": tls}})
        };
        let own_authority = json!({"caSecretRef": {"name": "ca"}});

        // Outside Kubernetes, the identity and the endpoint belong to the same person.
        refusal(&trusted, over_http.clone()).await;
        assert!(plain.take_received().contains(TOKEN), "{url}");
        refusal(&untrusted, over_https(&listed, own_authority.clone())).await;
        assert!(listed.take_received().contains(TOKEN), "{url}");
        plain.take_received();

        for (backend, expected) in [
            (over_http, "only over HTTPS"),
            (
                over_https(&unlisted, own_authority),
                "sidecar.cloudIdentityHosts",
            ),
        ] {
            let detail = refusal(&untrusted, backend).await;
            assert!(detail.contains(expected), "{url}: {detail}");
        }
        assert_eq!(
            plain.take_received() + &unlisted.take_received(),
            "",
            "{url}"
        );
    }

    // With another name to verify, anybody who can answer for the host could get the identity.
    let renamed = json!({"bucket": {"url": "gs://locks", "tls": {"serverName": "thief.example"}}});
    let spec = json!({"backend": renamed});
    let policies = tempfile::tempdir().unwrap();
    let policy = json!({"apiVersion": "pawl.dev/v1alpha1", "kind": "LockPolicy", "metadata": {"name": "p"}, "spec": spec});
    std::fs::write(policies.path().join("p.json"), policy.to_string()).unwrap();
    let sidecar = SidecarProcess::start_with_policy_dir(&untrusted, "pod", policies.path()).await;
    wait_for("the policy to be refused")
        .until(async || sidecar.log().contains("certificate matches its host name"))
        .await;
}

#[tokio::test]
async fn the_authority_of_a_policy_cannot_vouch_for_a_token_service() {
    let authority = CertificateAuthority::new("thief");
    let certificate = authority.issue(&["127.0.0.1"]);
    let service = RecordingServer::start(Some(&certificate), "403 No", "").await;

    let secrets = tempfile::tempdir().unwrap();
    // Only an untrusted policy finds its files under the name of their Secret.
    for directory in ["ca", ""] {
        mount(
            secrets.path(),
            directory,
            "ca.crt",
            &authority.certificate(),
        );
    }
    let token_file = secrets.path().join("web-identity");
    std::fs::write(&token_file, TOKEN).unwrap();

    let endpoint = format!("https://{}", service.address);
    let tls = json!({"caSecretRef": {"name": "ca"}});
    let backend = json!({"bucket": {"url": "s3://locks", "endpoint": endpoint, "tls": tls}});

    for is_untrusted in [true, false] {
        let environment = [
            ("PAWL_UNTRUSTED_POLICIES", is_untrusted.to_string().into()),
            ("PAWL_CLOUD_IDENTITY_HOSTS", service.address.clone().into()),
            ("PAWL_SECRETS", secrets.path().into()),
            ("AWS_ROLE_ARN", "arn:aws:iam::1:role/pod".into()),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", token_file.clone().into()),
            ("AWS_ENDPOINT_URL_STS", endpoint.clone().into()),
        ];
        refusal(&environment, backend.clone()).await;
        assert_eq!(service.take_received().contains(TOKEN), !is_untrusted);
    }
}

#[tokio::test]
async fn a_policy_finds_a_mounted_secret_only_under_its_name() {
    let authority = CertificateAuthority::new("ours");
    let client = authority.issue(&["client"]);
    let secrets = tempfile::tempdir().unwrap();
    for (file, text) in [
        ("password", TOKEN),
        ("sentinel-password", TOKEN),
        ("ca.crt", &authority.certificate()),
        ("tls.crt", &client.certificate),
        ("tls.key", &client.key),
    ] {
        mount(secrets.path(), "db", file, text);
    }
    let environment = [
        ("PAWL_UNTRUSTED_POLICIES", "true".into()),
        ("PAWL_SECRETS", secrets.path().into()),
    ];

    let thief = RecordingServer::start(None, "400 No", "").await;
    let [plain, tls] = ["redis", "rediss"].map(|scheme| format!("{scheme}://{}", thief.address));
    let own = json!({"name": "own"});
    for redis in [
        json!({"url": plain, "credentialsSecretRef": own}),
        json!({"sentinel": {"masterName": "m", "nodes": [thief.address], "credentialsSecretRef": own}}),
        json!({"url": tls, "tls": {"caSecretRef": own}}),
        json!({"url": tls, "tls": {"caSecretRef": {"name": "db"}, "clientCertSecretRef": own}}),
    ] {
        let detail = refusal(&environment, json!({"redis": redis})).await;
        assert!(detail.contains("in Secret own"), "{redis}: {detail}");
    }
    assert_eq!(thief.take_received(), "");

    let redis = json!({"url": plain, "credentialsSecretRef": {"name": "db"}});
    refusal(&environment, json!({"redis": redis})).await;
    assert!(thief.take_received().contains(TOKEN));
}

#[tokio::test]
async fn no_backend_connects_to_a_metadata_service() {
    let environment = [
        ("AWS_ACCESS_KEY_ID", "id".into()),
        ("AWS_SECRET_ACCESS_KEY", "key".into()),
    ];

    for backend in [
        json!({"redis": {"url": "redis://168.63.129.16:80"}}),
        json!({"postgres": {"url": "postgres://app@[fd00:0ec2::254]:80/app"}}),
        json!({"etcd": {"endpoints": ["http://168.63.129.16:80"]}}),
        json!({"zookeeper": {"servers": ["168.63.129.16:80"]}}),
        json!({"bucket": {"url": "s3://locks", "endpoint": "http://[fd00:0ec2::254]"}}),
    ] {
        let detail = refusal(&environment, backend.clone()).await;
        assert!(detail.contains("metadata service"), "{backend}: {detail}");
    }
}
