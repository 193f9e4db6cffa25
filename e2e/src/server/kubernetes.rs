//! A Kubernetes API server with its etcd, without controllers, scheduler or nodes.
//!
//! Everything that the API server itself implements is real: storage and `resourceVersion`,
//! watches, admission (webhooks, CEL, validating admission policies), RBAC, priority and fairness,
//! and service-account tokens. Nothing that controllers do happens: namespaces get no `default`
//! service account, no garbage is collected, and pods never run. Tests that need those use the
//! [test cluster](crate::cluster).
//!
//! ```no_run
//! # async fn example() {
//! use pawl_e2e::server::kubernetes::{AccountPermissions, KubernetesServer};
//! let server = KubernetesServer::start();
//! server.apply(include_str!("../../../crds/lockpolicies.pawl.dev.yaml")).await;
//! let account = server.create_account("team-a", "app", &AccountPermissions::default()).await;
//! let client = server.client_for(&account);
//! # }
//! ```

use std::{ffi::OsString, path::PathBuf, sync::Arc, thread, time::Duration};

use kube::{Client, Config, config::AuthInfo};
use parking_lot::{Mutex, MutexGuard};
use pawl_fixtures::{api_server::ApiServerSettings, wait::wait_for};
use rcgen::KeyPair;
use rustix::process::Signal;
use tempfile::TempDir;

use super::{
    ChildProcess, ProgramSpec,
    certs::{CertificateAuthority, TlsIdentity},
    free_port,
};

pub use access::{AccountPermissions, ApiAccount, RbacRule};
pub use api_proxy::{ApiProxy, InjectedError};

mod access;
mod api_proxy;
pub mod objects;

const ETCD: ProgramSpec = ProgramSpec {
    name: "etcd",
    install_command: "apt-get install etcd-server",
};

/// How long a server may take to become ready on a busy machine.
const STARTUP_TIMEOUT: Duration = Duration::from_mins(2);

/// Options for starting a server.
#[derive(Clone, Debug, Default)]
pub struct KubernetesOptions {
    /// Additional flags for kube-apiserver, such as `--max-mutating-requests-inflight=1`. They
    /// override default flags of the same name.
    pub flags: Vec<String>,
    /// Additional environment variables for kube-apiserver.
    pub environment: Vec<(&'static str, OsString)>,
}

/// An API server on a free loopback port, with its own etcd. Both are killed on drop.
pub struct KubernetesServer {
    options: KubernetesOptions,
    port: u16,
    etcd_ports: EtcdPorts,
    admin: ApiAccount,
    authority: CertificateAuthority,
    /// The CA's certificate, PEM-encoded.
    authority_pem: String,
    identity: TlsIdentity,
    /// Declared before `dir`, so that the processes are killed before the directory is deleted.
    api: Mutex<Option<ChildProcess>>,
    etcd: Mutex<Option<ChildProcess>>,
    dir: TempDir,
}

#[derive(Clone, Copy)]
struct EtcdPorts {
    clients: u16,
    peers: u16,
}

impl KubernetesServer {
    /// Starts a server with RBAC and the default admission plugins, and blocks until it is ready.
    /// May be called within a runtime.
    ///
    /// # Panics
    /// If etcd or kube-apiserver is missing or fails to start.
    pub fn start() -> Self {
        Self::start_with(KubernetesOptions::default())
    }

    /// Like [`Self::start`], with options.
    ///
    /// # Panics
    /// If etcd or kube-apiserver is missing or fails to start.
    pub fn start_with(options: KubernetesOptions) -> Self {
        // Retry, because another process may bind one of the ports first.
        for _ in 0..5 {
            let server = Self::prepare(options.clone());
            if server.launch_etcd() && server.launch_api() {
                return server;
            }

            let etcd = process_log(&server.etcd);
            let api = process_log(&server.api);
            eprintln!("a server exited immediately, trying other ports: {etcd}\n{api}");
        }

        panic!("kube-apiserver failed to start");
    }

    /// The server's URL, `https://127.0.0.1:<port>`.
    pub fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.port)
    }

    /// The port on 127.0.0.1 that clients connect to.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The server's certificate and key.
    pub(super) fn identity(&self) -> &TlsIdentity {
        &self.identity
    }

    /// A TLS configuration that trusts the server.
    pub(super) fn client_tls(&self) -> Arc<rustls::ClientConfig> {
        self.authority.client_config(None)
    }

    /// An account with all permissions (group `system:masters`).
    pub fn admin(&self) -> &ApiAccount {
        &self.admin
    }

    /// Creates a client for the administrator. It must be created within a runtime, and stops
    /// working when that runtime shuts down.
    pub fn client(&self) -> Client {
        self.client_for(&self.admin)
    }

    /// Creates a client for an account, without automatic retries. It must be created within a
    /// runtime, and stops working when that runtime shuts down.
    ///
    /// # Panics
    /// If called outside a runtime.
    pub fn client_for(&self, account: &ApiAccount) -> Client {
        Client::try_from(self.config_for(account)).expect("the configuration is valid")
    }

    /// Builds the client configuration for an account.
    ///
    /// # Panics
    /// Never in practice, because the URL and the certificate are generated here.
    pub fn config_for(&self, account: &ApiAccount) -> Config {
        let authority =
            rustls::pki_types::pem::PemObject::from_pem_slice(self.authority_pem.as_bytes())
                .map(|der: rustls::pki_types::CertificateDer<'_>| der.as_ref().to_vec())
                .expect("valid PEM");

        let mut config = Config::new(self.url().parse().expect("a valid URL"));
        config.root_cert = Some(vec![authority]);
        config.auth_info = AuthInfo {
            token: Some(account.token().to_owned().into()),
            ..AuthInfo::default()
        };
        account
            .namespace()
            .clone_into(&mut config.default_namespace);
        config.default_retry = false;
        config
    }

    /// Writes a kubeconfig file for the account, to pass to other programs as `KUBECONFIG`. The
    /// file is deleted when the server is dropped.
    ///
    /// # Panics
    /// If the file cannot be written.
    pub fn kubeconfig(&self, account: &ApiAccount) -> PathBuf {
        self.kubeconfig_at(account, &self.url())
    }

    /// Like [`Self::kubeconfig`], but for a different URL, such as that of a proxy.
    ///
    /// # Panics
    /// If the file cannot be written.
    pub fn kubeconfig_at(&self, account: &ApiAccount, url: &str) -> PathBuf {
        let name = format!("{}-{:x}.kubeconfig", account.name(), rand::random::<u64>());
        let path = self.dir.path().join(name);

        let text = serde_json::json!({
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": {
                "server": url,
                "certificate-authority": self.dir.path().join("authority.crt"),
            }}],
            "users": [{"name": "test", "user": {"token": account.token()}}],
            "contexts": [{"name": "test", "context": {
                "cluster": "test", "user": "test", "namespace": account.namespace(),
            }}],
        });

        std::fs::write(&path, text.to_string()).expect("the directory is writable");
        path
    }

    /// Pauses the API server (SIGSTOP).
    pub fn pause(&self) {
        with_process(&self.api, |process| process.signal(Signal::STOP));
    }

    /// Resumes the API server (SIGCONT).
    pub fn resume(&self) {
        with_process(&self.api, |process| process.signal(Signal::CONT));
    }

    /// Kills the API server (SIGKILL) and waits for it to exit. Stored objects are kept.
    pub fn kill(&self) {
        with_process(&self.api, ChildProcess::kill);
    }

    /// Restarts a killed API server on the same port, and waits until it is ready.
    ///
    /// # Panics
    /// If the server fails to start.
    pub fn restart(&self) {
        assert!(self.launch_api(), "kube-apiserver exited: {}", self.log());
    }

    /// Kills both processes and restarts them with the stored objects.
    ///
    /// # Panics
    /// If a server fails to start.
    pub fn crash_and_restart(&self) {
        with_process(&self.api, ChildProcess::kill);
        with_process(&self.etcd, ChildProcess::kill);

        assert!(
            self.launch_etcd(),
            "etcd exited: {}",
            process_log(&self.etcd)
        );
        self.restart();
    }

    /// The log of the API server.
    pub fn log(&self) -> String {
        process_log(&self.api)
    }

    /// Chooses ports and writes the credentials, without starting any process.
    fn prepare(options: KubernetesOptions) -> Self {
        let dir = TempDir::with_prefix("pawl-kubernetes-").expect("the directory can be created");

        let authority = CertificateAuthority::new("kubernetes");
        let names = ["localhost", "127.0.0.1", "kubernetes.default.svc"];
        let identity = authority.issue(&names);
        identity.write(dir.path(), "api");

        let signing_key = KeyPair::generate().expect("the key can be created");
        let admin = ApiAccount::administrator();
        for (name, text) in [
            ("authority.crt", authority.certificate()),
            ("accounts.key", signing_key.serialize_pem()),
            ("accounts.pub", signing_key.public_key_pem()),
            ("tokens.csv", admin.token_file_line()),
        ] {
            std::fs::write(dir.path().join(name), text).expect("the directory is writable");
        }

        Self {
            options,
            port: free_port(),
            etcd_ports: EtcdPorts {
                clients: free_port(),
                peers: free_port(),
            },
            admin,
            authority_pem: authority.certificate(),
            authority,
            identity,
            api: Mutex::new(None),
            etcd: Mutex::new(None),
            dir,
        }
    }

    /// Starts etcd and waits until it accepts connections. Returns `false` if it exits instead.
    ///
    /// The API server's readiness check covers whether etcd is actually ready.
    fn launch_etcd(&self) -> bool {
        let EtcdPorts { clients, peers } = self.etcd_ports;
        let clients = local_url(clients);
        let peers = local_url(peers);
        let data = self.dir.path().join("etcd").display().to_string();
        let process = ChildProcess::start(
            ETCD,
            [
                format!("--data-dir={data}"),
                format!("--listen-client-urls={clients}"),
                format!("--advertise-client-urls={clients}"),
                format!("--listen-peer-urls={peers}"),
                format!("--initial-advertise-peer-urls={peers}"),
                format!("--initial-cluster=default={peers}"),
            ],
            &[],
            None,
            &self.dir.path().join("etcd.log"),
        );

        let address = (std::net::Ipv4Addr::LOCALHOST, self.etcd_ports.clients);
        wait_for("etcd to listen")
            .within(STARTUP_TIMEOUT)
            .with_log(&|| process.log())
            .block_until(|| process.has_exited() || std::net::TcpStream::connect(address).is_ok());

        let has_started = !process.has_exited();
        *lock(&self.etcd) = Some(process);
        has_started
    }

    /// Starts the API server and waits until it is ready. Returns `false` if it exits instead.
    fn launch_api(&self) -> bool {
        let process = ChildProcess::start(
            ProgramSpec {
                name: "kube-apiserver",
                install_command: "make needs",
            },
            self.flags(),
            &self.options.environment,
            None,
            &self.dir.path().join("api.log"),
        );

        wait_for("kube-apiserver to be ready")
            .within(STARTUP_TIMEOUT)
            .every(Duration::from_millis(50))
            .with_log(&|| process.log())
            .block_until(|| process.has_exited() || self.is_ready());

        let has_started = !process.has_exited();
        *lock(&self.api) = Some(process);
        has_started
    }

    fn flags(&self) -> Vec<String> {
        let mut flags = ApiServerSettings {
            etcd_port: self.etcd_ports.clients,
            bind_address: "127.0.0.1",
            port: self.port,
            service_cidr: "10.0.0.0/24",
            authorization: "RBAC",
            issuer: "https://kubernetes.default.svc",
            credentials: self.dir.path(),
        }
        .arguments();

        let tokens = self.dir.path().join("tokens.csv");
        flags.extend([
            format!("--token-auth-file={}", tokens.display()),
            "--endpoint-reconciler-type=none".to_owned(),
            // This plugin requires a service account in each namespace, and there is no controller
            // to create one.
            "--disable-admission-plugins=ServiceAccount".to_owned(),
        ]);
        flags.extend(self.options.flags.iter().cloned());
        flags
    }

    /// Requests `/readyz`. Uses a separate thread and runtime, because the caller may already be
    /// inside a runtime.
    fn is_ready(&self) -> bool {
        let config = self.config_for(&self.admin);
        let probe = async move {
            let client = Client::try_from(config).expect("the configuration is valid");
            let request = http::Request::get("/readyz").body(Vec::new());
            let response = client.request_text(request.expect("a valid request"));
            matches!(
                tokio::time::timeout(Duration::from_secs(5), response).await,
                Ok(Ok(text)) if text == "ok"
            )
        };

        let probe_thread = thread::spawn(move || {
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("the runtime can be created")
                .block_on(probe)
        });
        probe_thread.join().unwrap_or(false)
    }
}

fn local_url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

fn lock(process: &Mutex<Option<ChildProcess>>) -> MutexGuard<'_, Option<ChildProcess>> {
    process.lock()
}

fn with_process(process: &Mutex<Option<ChildProcess>>, action: impl FnOnce(&ChildProcess)) {
    action(lock(process).as_ref().expect("the server was started"));
}

fn process_log(process: &Mutex<Option<ChildProcess>>) -> String {
    lock(process).as_ref().map_or_default(ChildProcess::log)
}
