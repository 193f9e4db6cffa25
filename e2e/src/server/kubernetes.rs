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
use rcgen::KeyPair;
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::time::Instant;

use super::{
    Process, Program,
    certs::{Authority, Identity},
    free_port,
};

pub use access::{Access, Account, Rule};
pub use front::{Front, Trouble};

mod access;
mod front;
pub mod objects;

const ETCD: Program = Program {
    name: "etcd",
    install: "apt-get install etcd-server",
};

/// How long a server may take to become ready on a busy machine.
const PATIENCE: Duration = Duration::from_mins(2);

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
    store: Ports,
    admin: Account,
    authority: Authority,
    /// The CA's certificate, PEM-encoded.
    authority_pem: String,
    identity: Identity,
    /// Declared before `dir`, so that the processes are killed before the directory is deleted.
    api: Mutex<Option<Process>>,
    etcd: Mutex<Option<Process>>,
    folder: TempDir,
}

#[derive(Clone, Copy)]
struct Ports {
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
            if server.launch_store() && server.launch_api() {
                return server;
            }

            let etcd = log_of(&server.etcd);
            let api = log_of(&server.api);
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

    /// The PEM-encoded certificate of the CA that issued the server's certificate.
    pub fn authority(&self) -> &str {
        &self.authority_pem
    }

    /// The server's certificate and key.
    pub(super) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// A TLS configuration that trusts the server.
    pub(super) fn client_tls(&self) -> Arc<rustls::ClientConfig> {
        self.authority.client(None)
    }

    /// An account with all permissions (group `system:masters`).
    pub fn admin(&self) -> &Account {
        &self.admin
    }

    /// Creates a client for the administrator. It must be created within a runtime, and stops
    /// working when that runtime shuts down.
    pub fn client(&self) -> Client {
        self.client_of(&self.admin)
    }

    /// Creates a client for an account, without automatic retries. It must be created within a
    /// runtime, and stops working when that runtime shuts down.
    ///
    /// # Panics
    /// If called outside a runtime.
    pub fn client_of(&self, account: &Account) -> Client {
        Client::try_from(self.config_of(account)).expect("the configuration is valid")
    }

    /// Builds the client configuration for an account.
    ///
    /// # Panics
    /// Never in practice, because the URL and the certificate are generated here.
    pub fn config_of(&self, account: &Account) -> Config {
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
    pub fn kubeconfig(&self, account: &Account) -> PathBuf {
        self.kubeconfig_at(account, &self.url())
    }

    /// Like [`Self::kubeconfig`], but for a different URL, such as that of a proxy.
    ///
    /// # Panics
    /// If the file cannot be written.
    pub fn kubeconfig_at(&self, account: &Account, url: &str) -> PathBuf {
        let name = format!("{}-{:x}.kubeconfig", account.name(), rand::random::<u64>());
        let path = self.folder.path().join(name);

        let text = serde_json::json!({
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": {
                "server": url,
                "certificate-authority": self.folder.path().join("authority.crt"),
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
        with(&self.api, |process| process.signal(Signal::STOP));
    }

    /// Resumes the API server (SIGCONT).
    pub fn resume(&self) {
        with(&self.api, |process| process.signal(Signal::CONT));
    }

    /// Pauses etcd. The API server still accepts requests, but cannot read or write objects.
    pub fn pause_store(&self) {
        with(&self.etcd, |process| process.signal(Signal::STOP));
    }

    /// Resumes etcd.
    pub fn resume_store(&self) {
        with(&self.etcd, |process| process.signal(Signal::CONT));
    }

    /// Kills the API server (SIGKILL) and waits for it to exit. Stored objects are kept.
    pub fn kill(&self) {
        with(&self.api, Process::kill);
    }

    /// Restarts a killed API server on the same port, and waits until it is ready.
    ///
    /// # Panics
    /// If the server fails to start.
    pub fn start_again(&self) {
        assert!(self.launch_api(), "kube-apiserver exited: {}", self.log());
    }

    /// Kills both processes and restarts them with the stored objects.
    ///
    /// # Panics
    /// If a server fails to start.
    pub fn crash_and_restart(&self) {
        with(&self.api, Process::kill);
        with(&self.etcd, Process::kill);

        assert!(self.launch_store(), "etcd exited: {}", log_of(&self.etcd));
        self.start_again();
    }

    /// The log of the API server.
    pub fn log(&self) -> String {
        log_of(&self.api)
    }

    /// Chooses ports and writes the credentials, without starting any process.
    fn prepare(options: KubernetesOptions) -> Self {
        let folder =
            TempDir::with_prefix("pawl-kubernetes-").expect("the directory can be created");

        let authority = Authority::new("kubernetes");
        let names = ["localhost", "127.0.0.1", "kubernetes.default.svc"];
        let identity = authority.issue(&names, false);
        identity.write(folder.path(), "server");

        let accounts = KeyPair::generate().expect("the key can be created");
        let admin = Account::administrator();
        for (name, text) in [
            ("authority.crt", authority.certificate()),
            ("accounts.key", accounts.serialize_pem()),
            ("accounts.pub", accounts.public_key_pem()),
            ("tokens.csv", admin.line()),
        ] {
            std::fs::write(folder.path().join(name), text).expect("the directory is writable");
        }

        Self {
            options,
            port: free_port(),
            store: Ports {
                clients: free_port(),
                peers: free_port(),
            },
            admin,
            authority_pem: authority.certificate(),
            authority,
            identity,
            api: Mutex::new(None),
            etcd: Mutex::new(None),
            folder,
        }
    }

    /// Starts etcd and waits until it accepts connections. Returns `false` if it exits instead.
    ///
    /// The API server's readiness check covers whether etcd is actually ready.
    fn launch_store(&self) -> bool {
        let Ports { clients, peers } = self.store;
        let clients = local(clients);
        let peers = local(peers);
        let data = self.folder.path().join("etcd").display().to_string();
        let process = Process::start(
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
            &self.folder.path().join("etcd.log"),
        );

        let start = Instant::now();
        let address = (std::net::Ipv4Addr::LOCALHOST, self.store.clients);
        while std::net::TcpStream::connect(address).is_err() {
            if process.has_ended() {
                *lock(&self.etcd) = Some(process);
                return false;
            }
            assert!(start.elapsed() < PATIENCE, "etcd: {}", process.log());
            thread::sleep(Duration::from_millis(10));
        }

        *lock(&self.etcd) = Some(process);
        true
    }

    /// Starts the API server and waits until it is ready. Returns `false` if it exits instead.
    fn launch_api(&self) -> bool {
        let process = Process::start(
            Program {
                name: "kube-apiserver",
                install: "make needs",
            },
            self.flags(),
            &self.options.environment,
            None,
            &self.folder.path().join("api.log"),
        );

        let start = Instant::now();
        while !self.is_ready() {
            if process.has_ended() {
                *lock(&self.api) = Some(process);
                return false;
            }
            assert!(
                start.elapsed() < PATIENCE,
                "kube-apiserver is not ready: {}",
                process.log()
            );
            thread::sleep(Duration::from_millis(50));
        }

        *lock(&self.api) = Some(process);
        true
    }

    fn flags(&self) -> Vec<String> {
        let path = |name: &str| self.folder.path().join(name).display().to_string();
        let mut flags = vec![
            format!("--etcd-servers={}", local(self.store.clients)),
            "--bind-address=127.0.0.1".to_owned(),
            format!("--secure-port={}", self.port),
            format!("--tls-cert-file={}", path("server.crt")),
            format!("--tls-private-key-file={}", path("server.key")),
            format!("--client-ca-file={}", path("authority.crt")),
            format!("--token-auth-file={}", path("tokens.csv")),
            format!("--service-account-key-file={}", path("accounts.pub")),
            format!(
                "--service-account-signing-key-file={}",
                path("accounts.key")
            ),
            "--service-account-issuer=https://kubernetes.default.svc".to_owned(),
            "--service-cluster-ip-range=10.0.0.0/24".to_owned(),
            "--endpoint-reconciler-type=none".to_owned(),
            "--authorization-mode=RBAC".to_owned(),
            // This plugin requires a service account in each namespace, and there is no controller
            // to create one.
            "--disable-admission-plugins=ServiceAccount".to_owned(),
            "--shutdown-delay-duration=0s".to_owned(),
        ];
        flags.extend(self.options.flags.iter().cloned());
        flags
    }

    /// Requests `/readyz`. Uses a separate thread and runtime, because the caller may already be
    /// inside a runtime.
    fn is_ready(&self) -> bool {
        let config = self.config_of(&self.admin);
        let ask = async move {
            let client = Client::try_from(config).expect("the configuration is valid");
            let request = http::Request::get("/readyz").body(Vec::new());
            let answer = client.request_text(request.expect("a valid request"));
            matches!(
                tokio::time::timeout(Duration::from_secs(5), answer).await,
                Ok(Ok(text)) if text == "ok"
            )
        };

        let asking = thread::spawn(move || {
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("the runtime can be created")
                .block_on(ask)
        });
        asking.join().unwrap_or(false)
    }
}

fn local(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

fn lock(process: &Mutex<Option<Process>>) -> MutexGuard<'_, Option<Process>> {
    process.lock()
}

fn with(process: &Mutex<Option<Process>>, act: impl FnOnce(&Process)) {
    act(lock(process).as_ref().expect("the server was started"));
}

fn log_of(process: &Mutex<Option<Process>>) -> String {
    lock(process).as_ref().map(Process::log).unwrap_or_default()
}
