//! Runs sidecars as child processes for tests and benchmarks.

use std::{
    ffi::OsString,
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    time::Duration,
};

use hyper::{Method, StatusCode, body::Bytes};
use pawl_kit::clock::Clock;
use pawl_lock::Instant;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    http::{Connection, Error},
    server::{Process, Program, free_port},
};

/// If a sidecar's `environment` has this variable, its value is the program to run instead of the
/// `pawl-sidecar` that was built with the tests. Benchmarks use it for a wrapper script that
/// measures the sidecar.
pub const PROGRAM: &str = "PAWL_TEST_SIDECAR";

/// The name of the policy that is generated for a sidecar that is started from a `spec`.
pub const POLICY: &str = "test";

/// How long a sidecar may take to become ready. It allows for a busy machine.
const PATIENCE: Duration = Duration::from_secs(20);

/// A running sidecar. Dropping it kills the process.
#[derive(Debug)]
pub struct Sidecar {
    process: Process,
    /// The address of the lock API.
    pub api: SocketAddr,
    /// The address of the admin server, which serves probes and metrics.
    pub admin: SocketAddr,
    /// How long the process took to become ready after its latest start.
    pub ready_after: Duration,
    arguments: Vec<String>,
    environment: Vec<(String, OsString)>,
    folder: TempDir,
}

impl Sidecar {
    /// Starts a sidecar whose only policy has the given `spec`, and waits until it is ready.
    ///
    /// # Panics
    /// If the sidecar does not start, or is not ready within 20 s.
    pub async fn start(spec: &Value) -> Self {
        Self::start_as("sidecar", spec).await
    }

    /// Like [`Self::start`], but with the given `--identity`.
    ///
    /// # Panics
    /// See [`Self::start`].
    pub async fn start_as(identity: &str, spec: &Value) -> Self {
        Self::start_in(&[], identity, spec).await
    }

    /// Like [`Self::start_with_identity`], but with additional environment variables, such as
    /// `KUBECONFIG`.
    ///
    /// # Panics
    /// See [`Self::start`].
    pub async fn start_in(environment: &[(&str, OsString)], identity: &str, spec: &Value) -> Self {
        let folder = TempDir::with_prefix("pawl-sidecar-").expect("the directory can be created");
        let policies = folder.path().join("policies");
        fs::create_dir(&policies).expect("the directory can be created");

        let document = json!({
            "apiVersion": "pawl.dev/v1alpha1",
            "kind": "LockPolicy",
            "metadata": { "name": POLICY, "namespace": "e2e" },
            "spec": spec,
        });
        fs::write(policies.join("policy.json"), document.to_string())
            .expect("the directory is writable");

        Self::launch(environment, identity, folder, &policies).await
    }

    /// Starts a sidecar that reads its policies from an existing directory, and waits until it is
    /// ready.
    ///
    /// # Panics
    /// See [`Self::start`].
    pub async fn start_with(
        environment: &[(&str, OsString)],
        identity: &str,
        policies: &Path,
    ) -> Self {
        let folder = TempDir::with_prefix("pawl-sidecar-").expect("the directory can be created");
        Self::launch(environment, identity, folder, policies).await
    }

    async fn launch(
        environment: &[(&str, OsString)],
        identity: &str,
        folder: TempDir,
        policies: &Path,
    ) -> Self {
        let address = || SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
        let api = address();
        let admin = address();

        let policies = policies.display().to_string();
        let listen = api.to_string();
        let admin_at = admin.to_string();
        let arguments = [
            "--policies",
            &policies,
            "--listen",
            &listen,
            "--admin",
            &admin_at,
            "--identity",
            identity,
        ];
        let arguments: Vec<_> = arguments.map(str::to_owned).into();

        let start = Clock::system().now();
        let mut sidecar = Self {
            process: run(&arguments, environment, folder.path()),
            api,
            admin,
            ready_after: Duration::ZERO,
            arguments,
            environment: environment
                .iter()
                .map(|(name, value)| ((*name).to_owned(), value.clone()))
                .collect(),
            folder,
        };
        sidecar.until_ready(start).await;
        sidecar
    }

    /// Kills the sidecar if it is still running, and starts it again with the same policies and
    /// addresses, as the kubelet restarts a container.
    ///
    /// # Panics
    /// See [`Self::start`].
    pub async fn start_again(&mut self) {
        self.process.kill();

        let environment: Vec<_> = self
            .environment
            .iter()
            .map(|(name, value)| (name.as_str(), value.clone()))
            .collect();
        let start = Clock::system().now();
        self.process = run(&self.arguments, &environment, self.folder.path());
        self.until_ready(start).await;
    }

    async fn until_ready(&mut self, start: Instant) {
        let clock = Clock::system();
        while !self.is_ready().await {
            assert!(
                !self.process.has_ended(),
                "the sidecar exited: {}",
                self.log()
            );
            let waited = clock.now().saturating_since(start);
            assert!(
                waited < PATIENCE,
                "the sidecar is not ready: {}",
                self.log()
            );
            tokio::time::sleep(Duration::from_micros(500)).await;
        }

        self.ready_after = clock.now().saturating_since(start);
    }

    /// Returns whether `/readyz` succeeds and the API accepts connections.
    async fn is_ready(&self) -> bool {
        let Ok(mut admin) = Connection::open(self.admin).await else {
            return false;
        };

        let answer = admin.send(Method::GET, "/readyz", Bytes::new()).await;
        matches!(answer, Ok((StatusCode::OK, _))) && Connection::open(self.api).await.is_ok()
    }

    /// Returns the base URL of the lock API, without a trailing slash.
    pub fn url(&self) -> String {
        format!("http://{}", self.api)
    }

    /// Returns the API path of the lock on `key` under [`POLICY_NAME`].
    pub fn lock(key: &str) -> String {
        format!("/v1/locks/{POLICY}/{key}")
    }

    /// Opens a new connection to the lock API.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn connect(&self) -> Result<Connection, Error> {
        Connection::open(self.api).await
    }

    /// Returns the sidecar's process id, which changes with each restart.
    pub fn id(&self) -> i32 {
        self.process.id()
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    /// Kills the process with SIGKILL and waits until it has exited.
    pub fn kill(&self) {
        self.process.kill();
    }

    /// Returns whether the process has exited.
    pub fn has_ended(&self) -> bool {
        self.process.has_ended()
    }

    /// Returns what the sidecar has logged so far.
    pub fn log(&self) -> String {
        self.process.log()
    }

    /// Returns the size of the process's resident memory (`VmRSS`).
    ///
    /// # Panics
    /// If the process has exited.
    pub fn resident(&self) -> u64 {
        self.memory("VmRSS:")
    }

    /// Returns the part of [`Self::resident_bytes`] that is not backed by a file such as the
    /// executable (`RssAnon`).
    ///
    /// # Panics
    /// If the process has exited.
    pub fn anonymous(&self) -> u64 {
        self.memory("RssAnon:")
    }

    /// Reads a memory size from `/proc/<pid>/status`, and converts it to bytes.
    fn memory(&self, field: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.id()))
            .expect("the process is running");
        let line = status.lines().find_map(|line| line.strip_prefix(field));
        let kibibytes = line
            .and_then(|rest| rest.split_whitespace().next())
            .expect("the status file has the field");
        kibibytes.parse::<u64>().expect("the size is a number") * 1024
    }
}

fn run(arguments: &[String], environment: &[(&str, OsString)], folder: &Path) -> Process {
    let other = environment.iter().find(|(name, _)| *name == PROGRAM);
    let other = other.map(|(_, path)| path.to_string_lossy().into_owned());
    let program = Program {
        name: other.map_or("pawl-sidecar", |path| path.leak()),
        install: "cargo build --workspace --bins",
    };

    Process::start(program, arguments, environment, None, &folder.join("log"))
}
