//! An etcd server, standalone or as a cluster member, with a client of its JSON gateway for
//! administrative operations.

use std::{
    net::{Ipv4Addr, SocketAddr, TcpStream},
    path::PathBuf,
    process::Command,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use hyper::Method;
use pawl_fixtures::wait::wait_for;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{
    ChildProcess, ProgramSpec,
    certs::{CertificateAuthority, TlsIdentity},
    create_temp_dir_in_memory, free_port,
};
use crate::http::HttpConnection;

pub mod cluster;

/// The etcd binary. To test a newer version, put it first in `PATH`.
const ETCD: ProgramSpec = ProgramSpec {
    name: "etcd",
    install_command: "apt-get install etcd-server",
};

/// The gRPC status code `NOT_FOUND`.
const GRPC_NOT_FOUND: u32 = 5;

/// How long a server may take to respond, even while a build loads the machine.
const SERVER_TIMEOUT: Duration = Duration::from_mins(1);

/// What etcd logs once it serves requests. It opens its port earlier, before it has created its
/// files and elected a leader.
const SERVING_MESSAGE: &str = "ready to serve client requests";

/// Options for starting a server.
#[derive(Clone, Debug, Default)]
pub struct EtcdOptions {
    /// Additional command-line flags.
    pub flags: Vec<String>,
    /// Whether clients must use TLS and present a certificate.
    pub tls: bool,
    /// The advertised peer ports of all cluster members. Empty for a standalone server.
    pub member_ports: Vec<u16>,
    /// This server's index in `member_ports`.
    pub member_index: usize,
    /// The port on which to listen for peers, if the advertised port belongs to a proxy.
    pub peer_port: Option<u16>,
}

/// An etcd server on a free loopback port. It is killed on drop.
pub struct EtcdServer {
    options: EtcdOptions,
    port: u16,
    peer_port: u16,
    authority: CertificateAuthority,
    process: Mutex<Option<ChildProcess>>,
    dir: TempDir,
}

/// Creates the server's directory.
///
/// Prefers memory, because a slow disk (during a build, for example) causes timeouts and leader
/// elections. This loses nothing, since the tests kill processes, not machines. Without
/// `PAWL_TEST_MEMORY`, a standalone server uses the disk, as the benchmarks require.
fn create_temp_dir(options: &EtcdOptions) -> std::io::Result<TempDir> {
    let is_cluster = options.member_ports.len() > 1;
    let default_dir = is_cluster.then(|| "/dev/shm".into());
    let memory_dir = std::env::var_os("PAWL_TEST_MEMORY").or(default_dir);
    create_temp_dir_in_memory("pawl-etcd-", memory_dir)
}

/// Builds a range request for all keys with this prefix, which must end with `/`.
fn prefix_range(prefix: &str) -> Value {
    let end = prefix.strip_suffix('/').expect("a prefix ends with /");

    // `0` is the character after `/`.
    json!({
        "key": BASE64_STANDARD.encode(prefix),
        "range_end": BASE64_STANDARD.encode(format!("{end}0")),
    })
}

impl EtcdServer {
    /// Starts a server, and blocks until it serves requests. May be called within a runtime.
    ///
    /// # Panics
    /// If etcd is missing or fails to start.
    pub fn start() -> Self {
        Self::start_with(EtcdOptions::default())
    }

    /// Like [`Self::start`], with options.
    ///
    /// # Panics
    /// If etcd is missing or fails to start.
    pub fn start_with(options: EtcdOptions) -> Self {
        // Retry, because another process may bind one of the ports first.
        for _ in 0..5 {
            let dir = create_temp_dir(&options).expect("the directory can be created");
            let authority = CertificateAuthority::new("etcd");
            authority
                .issue(&["localhost", "127.0.0.1"])
                .write(dir.path(), "server");
            std::fs::write(dir.path().join("ca.crt"), authority.certificate())
                .expect("the directory is writable");

            let advertised_port = options.member_ports.get(options.member_index).copied();
            let listen_port = options.peer_port.or(advertised_port);
            let server = Self {
                port: free_port(),
                peer_port: listen_port.unwrap_or_else(free_port),
                options: options.clone(),
                authority,
                process: Mutex::default(),
                dir,
            };
            if server.launch() {
                return server;
            }

            eprintln!(
                "etcd exited immediately, trying other ports: {}",
                server.log()
            );
        }

        panic!("etcd failed to start");
    }

    /// The port on 127.0.0.1 that clients connect to.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The URL that clients connect to.
    pub fn url(&self) -> String {
        let scheme = if self.options.tls { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{}", self.port)
    }

    /// The `spec.backend` of a policy that uses this server.
    pub fn backend(&self) -> Value {
        json!({ "etcd": { "endpoints": [self.url()] } })
    }

    /// The `spec.backend` of a policy that uses the members or proxies at these loopback ports.
    pub fn backend_at(ports: impl IntoIterator<Item = u16>) -> Value {
        let url = |port| format!("http://127.0.0.1:{port}");
        let urls: Vec<_> = ports.into_iter().map(url).collect();
        json!({ "etcd": { "endpoints": urls } })
    }

    /// The CA that issued the server's certificate, and that the server trusts for clients.
    pub fn authority(&self) -> &CertificateAuthority {
        &self.authority
    }

    /// Issues a client certificate for the user `name`.
    pub fn issue_client_identity(&self, name: &str) -> TlsIdentity {
        self.authority.issue_client(name, "pawl")
    }

    /// Pauses the server (SIGSTOP).
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Resumes the server (SIGCONT).
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Kills the server (SIGKILL).
    pub fn kill(&self) {
        if let Some(process) = &*self.process() {
            process.kill();
        }
    }

    /// Kills the server and restarts it with its data, on the same port.
    ///
    /// # Panics
    /// If the server fails to start.
    pub fn crash_and_restart(&self) {
        self.kill();
        assert!(self.launch(), "etcd exited: {}", self.log());
    }

    /// Kills the server and starts an empty one on the same port.
    ///
    /// # Panics
    /// If the server fails to start.
    pub fn restart_empty(&self) {
        self.kill();
        std::fs::remove_dir_all(self.data_dir()).expect("the data can be removed");
        assert!(self.launch(), "etcd exited: {}", self.log());
    }

    /// Kills the server, copies its data directory, and restarts it.
    ///
    /// # Panics
    /// If the server fails to start.
    pub fn back_up(&self) {
        self.kill();

        let copied = Command::new("cp")
            .arg("-a")
            .args([self.data_dir(), self.backup_dir()])
            .status();
        assert!(copied.is_ok_and(|status| status.success()));

        assert!(self.launch(), "etcd exited: {}", self.log());
    }

    /// Kills the server and restarts it with the data saved by [`Self::back_up`]. The cluster id
    /// stays the same.
    ///
    /// # Panics
    /// If there is no backup, or the server fails to start.
    pub fn restore(&self) {
        self.kill();
        std::fs::remove_dir_all(self.data_dir()).expect("the data can be removed");
        std::fs::rename(self.backup_dir(), self.data_dir()).expect("there is a backup");
        assert!(self.launch(), "etcd exited: {}", self.log());
    }

    fn backup_dir(&self) -> PathBuf {
        self.dir.path().join("backup")
    }

    /// Calls a method of the JSON gateway, such as `lease/leases`.
    ///
    /// # Panics
    /// If the call fails.
    pub async fn call(&self, method: &str, body: &Value) -> Value {
        let (status, response) = self.try_call(method, body).await;
        assert!((200..300).contains(&status), "{method}: {response}");
        response
    }

    /// Calls a method of the JSON gateway, and returns the HTTP status and the body.
    ///
    /// # Panics
    /// If the server does not respond.
    pub async fn try_call(&self, method: &str, body: &Value) -> (u16, Value) {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.port));
        let mut connection = HttpConnection::open(address)
            .await
            .expect("the server accepts connections");

        let path = format!("/v3/{method}");
        let (status, response) = connection
            .send(Method::POST, &path, body.to_string())
            .await
            .expect("the server responds");

        let response = serde_json::from_slice(&response).unwrap_or(Value::Null);
        (status.as_u16(), response)
    }

    /// Revokes all etcd leases, as `etcdctl lease revoke` does. Tolerates leases that expire
    /// between being listed and being revoked.
    ///
    /// # Panics
    /// If a revocation fails.
    pub async fn revoke_leases(&self) {
        let leases = self.call("lease/leases", &json!({})).await;
        for lease in leases["leases"].as_array().into_iter().flatten() {
            let (status, response) = self
                .try_call("lease/revoke", &json!({"ID": lease["ID"]}))
                .await;
            let is_gone = response["code"] == GRPC_NOT_FOUND;
            assert!(
                is_gone || (200..300).contains(&status),
                "lease/revoke: {response}"
            );
        }
    }

    /// Discards the history up to the current revision, as `etcdctl compact` does.
    ///
    /// # Panics
    /// If the compaction fails.
    pub async fn compact(&self) {
        let status = self.call("maintenance/status", &json!({})).await;
        let revision = &status["header"]["revision"];
        let compaction = json!({"revision": revision, "physical": true});
        self.call("kv/compaction", &compaction).await;
    }

    /// Lists the keys with this prefix, and whether each is attached to an etcd lease.
    ///
    /// # Panics
    /// If a key is not UTF-8.
    pub async fn keys(&self, prefix: &str) -> Vec<(String, bool)> {
        let has_lease = |kv: &Value| kv["lease"].as_str().is_some_and(|lease| lease != "0");
        self.range(prefix, has_lease).await
    }

    /// Lists the keys with this prefix, and how often each has been written since its creation.
    ///
    /// # Panics
    /// If a key is not UTF-8.
    pub async fn versions(&self, prefix: &str) -> Vec<(String, u32)> {
        let version = |kv: &Value| kv["version"].as_str().and_then(|text| text.parse().ok());
        let entries = self.range(prefix, version).await;
        entries
            .into_iter()
            .map(|(key, version)| (key, version.expect("each key has a version")))
            .collect()
    }

    /// Lists the keys with this prefix, each with what `extract` returns for its entry.
    async fn range<T>(&self, prefix: &str, extract: impl Fn(&Value) -> T) -> Vec<(String, T)> {
        let response = self.call("kv/range", &prefix_range(prefix)).await;
        let kvs = response["kvs"].as_array().cloned().unwrap_or_default();

        let read = |kv: &Value| {
            let key = BASE64_STANDARD.decode(kv["key"].as_str()?).ok()?;
            Some((String::from_utf8(key).ok()?, extract(kv)))
        };
        kvs.iter()
            .map(|kv| read(kv).expect("the key is UTF-8"))
            .collect()
    }

    /// Reads a counter from `/metrics`, summed over all labels.
    ///
    /// # Panics
    /// If the server does not respond.
    pub async fn counter(&self, name: &str) -> u64 {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.port));
        let mut connection = HttpConnection::open(address)
            .await
            .expect("the server accepts connections");
        let (_, metrics) = connection
            .send(Method::GET, "/metrics", "")
            .await
            .expect("the server responds");

        let metrics = String::from_utf8_lossy(&metrics).into_owned();
        let matching = metrics.lines().filter_map(|line| line.strip_prefix(name));
        let values = matching.filter_map(|rest| rest.rsplit(' ').next()?.parse::<u64>().ok());
        values.sum()
    }

    /// The server's log, including the output from before any restart.
    pub fn log(&self) -> String {
        self.process().as_ref().map_or_default(ChildProcess::log)
    }

    fn signal(&self, signal: Signal) {
        if let Some(process) = &*self.process() {
            process.signal(signal);
        }
    }

    fn process(&self) -> MutexGuard<'_, Option<ChildProcess>> {
        self.process.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Starts the process and waits until it serves requests. Returns `false` if it exits instead.
    ///
    /// A cluster member only has to accept connections, because it cannot serve without a quorum.
    fn launch(&self) -> bool {
        let peer_url = format!("http://127.0.0.1:{}", self.peer_port);
        let path = |name: &str| self.dir.path().join(name).display().to_string();
        let name = |member: usize| format!("member-{member}");

        let member_ports = &self.options.member_ports;
        let member_index = self.options.member_index;
        let member_urls: Vec<String> = member_ports
            .iter()
            .enumerate()
            .map(|(member, port)| format!("{}=http://127.0.0.1:{port}", name(member)))
            .collect();
        let advertised_port = member_ports
            .get(member_index)
            .copied()
            .unwrap_or(self.peer_port);
        let cluster = if member_urls.is_empty() {
            format!("{}={peer_url}", name(0))
        } else {
            member_urls.join(",")
        };

        let mut flags = vec![
            format!("--data-dir={}", self.data_dir().display()),
            format!("--listen-client-urls={}", self.url()),
            format!("--advertise-client-urls={}", self.url()),
            format!("--listen-peer-urls={peer_url}"),
            format!("--initial-advertise-peer-urls=http://127.0.0.1:{advertised_port}"),
            format!("--name={}", name(member_index)),
            format!("--initial-cluster={cluster}"),
        ];
        let is_cluster = member_ports.len() > 1;
        if is_cluster {
            // Without room in memory, a cluster's data is on disk: see `create_temp_dir`.
            flags.push("--unsafe-no-fsync".to_owned());
        }
        if self.options.tls {
            flags.extend([
                format!("--cert-file={}", path("server.crt")),
                format!("--key-file={}", path("server.key")),
                format!("--trusted-ca-file={}", path("ca.crt")),
                "--client-cert-auth".to_owned(),
            ]);
        }
        flags.extend(self.options.flags.iter().cloned());

        let log = self.dir.path().join("etcd.log");
        let earlier_starts = self.log().matches(SERVING_MESSAGE).count();
        let process = ChildProcess::start(ETCD, flags, &[], None, &log);
        let is_ready = || {
            if is_cluster {
                TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).is_ok()
            } else {
                process.log().matches(SERVING_MESSAGE).count() > earlier_starts
            }
        };

        wait_for("etcd to be ready")
            .within(SERVER_TIMEOUT)
            .with_log(&|| process.log())
            .block_until(|| process.has_exited() || is_ready());

        let has_started = !process.has_exited();
        *self.process() = Some(process);
        has_started
    }
}
