//! An etcd of one member or several, and a client of its JSON gateway for what administrators do.

use std::{
    net::{Ipv4Addr, SocketAddr, TcpStream},
    path::PathBuf,
    process::Command,
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use hyper::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::Instant;

use super::{
    Process, Program,
    certs::{Authority, Identity},
    free_port,
};
use crate::http::Connection;

pub mod cluster;

/// The program. A newer version that is first in `PATH` takes its place.
const ETCD: Program = Program {
    name: "etcd",
    install: "apt-get install etcd-server",
};
/// The code of gRPC for what does not exist.
const GRPC_NOT_FOUND: u32 = 5;
/// How long a server may take to answer, on a machine that builds something beside it.
const PATIENCE: Duration = Duration::from_mins(1);

/// How a server is to be started.
#[derive(Clone, Debug, Default)]
pub struct EtcdOptions {
    /// Further flags.
    pub flags: Vec<String>,
    /// Whether clients must use TLS and show a certificate.
    pub tls: bool,
    /// The peer URLs of the cluster's members, and which of them this is. Empty for a cluster of one.
    pub members: (Vec<u16>, usize),
    /// The port on which it listens for the others, if a proxy is at the one that they know.
    pub peer_port: Option<u16>,
}

/// An etcd on a free port of the loopback. Ended when it is dropped.
pub struct EtcdServer {
    options: EtcdOptions,
    port: u16,
    peers: u16,
    authority: Authority,
    process: Mutex<Option<Process>>,
    folder: TempDir,
}

/// A folder for the data. A cluster elects other leaders while its disk is slow, as beside a compiler, so its data is in memory.
/// The tests kill processes, not machines.
fn folder(options: &EtcdOptions) -> std::io::Result<TempDir> {
    const PREFIX: &str = "pawl-etcd-";
    let memory = std::env::var_os("PAWL_TEST_MEMORY").unwrap_or_else(|| "/dev/shm".into());
    let in_memory = (options.members.0.len() > 1)
        .then(|| TempDir::with_prefix_in(PREFIX, memory).ok())
        .flatten();
    in_memory.map_or_else(|| TempDir::with_prefix(PREFIX), Ok)
}

/// A request for all keys with this prefix.
fn range_of(prefix: &str) -> Value {
    let end = prefix.strip_suffix('/').expect("a prefix ends with /");
    json!({
        "key": BASE64_STANDARD.encode(prefix),
        "range_end": BASE64_STANDARD.encode(format!("{end}0")),
    })
}

impl EtcdServer {
    /// Starts one. Blocks until it answers; may be called within a runtime.
    ///
    /// # Panics
    /// If the program is missing, with the command that installs it, or if it does not start.
    pub fn start() -> Self {
        Self::start_with(EtcdOptions::default())
    }

    /// Starts one that is set up otherwise.
    ///
    /// # Panics
    /// If the program is missing, with the command that installs it, or if it does not start.
    pub fn start_with(options: EtcdOptions) -> Self {
        for _ in 0..5 {
            let folder = folder(&options).expect("a folder can be made");
            let authority = Authority::new("etcd");
            authority
                .issue(&["localhost", "127.0.0.1"], false)
                .write(folder.path(), "server");
            std::fs::write(folder.path().join("ca.crt"), authority.certificate())
                .expect("the folder can be written");
            let (peers, member) = &options.members;
            let listens = options.peer_port.or_else(|| peers.get(*member).copied());
            let server = Self {
                port: free_port(),
                peers: listens.unwrap_or_else(free_port),
                options: options.clone(),
                authority,
                process: Mutex::default(),
                folder,
            };
            if server.launch() {
                return server;
            }
            eprintln!("etcd ended at once, trying other ports: {}", server.log());
        }
        panic!("etcd does not start");
    }

    /// Its port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Its client URL.
    pub fn url(&self) -> String {
        let scheme = if self.options.tls { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{}", self.port)
    }

    /// The authority that signed its certificate, and signs those of its clients.
    pub fn authority(&self) -> &Authority {
        &self.authority
    }

    /// A client certificate for a user.
    pub fn client(&self, name: &str) -> Identity {
        self.authority.issue_client(name, "pawl")
    }

    /// Stops it (SIGSTOP).
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Lets it go on (SIGCONT).
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Kills it (SIGKILL).
    pub fn kill(&self) {
        if let Some(process) = &*self.process() {
            process.kill();
        }
    }

    /// Kills it and starts it again with its data, on the same port.
    ///
    /// # Panics
    /// If it does not start.
    pub fn crash_and_restart(&self) {
        self.kill();
        assert!(self.launch(), "it ended: {}", self.log());
    }

    /// Kills it and starts an empty one on the same port.
    ///
    /// # Panics
    /// If it does not start.
    pub fn replace(&self) {
        self.kill();
        std::fs::remove_dir_all(self.data()).expect("the data can be removed");
        assert!(self.launch(), "it ended: {}", self.log());
    }

    /// Kills it, copies its data directory, and starts it again.
    ///
    /// # Panics
    /// If it does not start.
    pub fn back_up(&self) {
        self.kill();
        let copied = Command::new("cp")
            .arg("-a")
            .args([self.data(), self.backup()])
            .status();
        assert!(copied.is_ok_and(|status| status.success()));
        assert!(self.launch(), "it ended: {}", self.log());
    }

    /// Kills it and starts it on the data of [`Self::back_up`]. The cluster id stays the same.
    ///
    /// # Panics
    /// If there is no backup, or if it does not start.
    pub fn restore(&self) {
        self.kill();
        std::fs::remove_dir_all(self.data()).expect("the data can be removed");
        std::fs::rename(self.backup(), self.data()).expect("there is a backup");
        assert!(self.launch(), "it ended: {}", self.log());
    }

    fn backup(&self) -> PathBuf {
        self.folder.path().join("backup")
    }

    /// Calls a method of the JSON gateway, such as `lease/leases`.
    ///
    /// # Panics
    /// If it is refused.
    pub async fn call(&self, method: &str, body: &Value) -> Value {
        let (status, answer) = self.try_call(method, body).await;
        assert!((200..300).contains(&status), "{method}: {answer}");
        answer
    }

    /// Calls a method of the JSON gateway. Answers the status and the body.
    ///
    /// # Panics
    /// If it does not answer.
    pub async fn try_call(&self, method: &str, body: &Value) -> (u16, Value) {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.port));
        let mut connection = Connection::open(address).await.expect("it accepts");
        let path = format!("/v3/{method}");
        let (status, answer) = connection
            .send(Method::POST, &path, body.to_string())
            .await
            .expect("it answers");
        let answer = serde_json::from_slice(&answer).unwrap_or(Value::Null);
        (status.as_u16(), answer)
    }

    /// Ends all leases, as `etcdctl lease revoke` does. A lease may expire by itself between the list and its revocation.
    ///
    /// # Panics
    /// If a revocation is refused.
    pub async fn revoke_leases(&self) {
        let leases = self.call("lease/leases", &json!({})).await;
        for lease in leases["leases"].as_array().into_iter().flatten() {
            let (status, answer) = self
                .try_call("lease/revoke", &json!({"ID": lease["ID"]}))
                .await;
            let is_gone = answer["code"] == GRPC_NOT_FOUND;
            assert!(
                is_gone || (200..300).contains(&status),
                "lease/revoke: {answer}"
            );
        }
    }

    /// Discards the history up to the present revision, as `etcdctl compact` does.
    ///
    /// # Panics
    /// If it is refused.
    pub async fn compact(&self) {
        let status = self.call("maintenance/status", &json!({})).await;
        let revision = &status["header"]["revision"];
        let compaction = json!({"revision": revision, "physical": true});
        self.call("kv/compaction", &compaction).await;
    }

    /// The bytes of its database that are in use.
    ///
    /// # Panics
    /// If it does not answer.
    pub async fn size_in_use(&self) -> u64 {
        let status = self.call("maintenance/status", &json!({})).await;
        let size = status["dbSizeInUse"]
            .as_str()
            .and_then(|size| size.parse().ok());
        size.expect("it has a size")
    }

    /// The number of keys with this prefix.
    ///
    /// # Panics
    /// If it does not answer.
    pub async fn count(&self, prefix: &str) -> u64 {
        let mut range = range_of(prefix);
        range["count_only"] = true.into();
        let answer = self.call("kv/range", &range).await;
        // The gateway leaves out a zero.
        let count = answer["count"].as_str().map(str::parse);
        count.map_or(0, |count| count.expect("it is a number"))
    }

    /// The keys with this prefix, and whether each has a lease.
    ///
    /// # Panics
    /// If they are no text.
    pub async fn keys(&self, prefix: &str) -> Vec<(String, bool)> {
        let has_lease = |kv: &Value| kv["lease"].as_str().is_some_and(|lease| lease != "0");
        self.range(prefix, has_lease).await
    }

    /// The keys with this prefix, and how often each was written since it was created.
    ///
    /// # Panics
    /// If they are no text.
    pub async fn versions(&self, prefix: &str) -> Vec<(String, u32)> {
        let version = |kv: &Value| kv["version"].as_str().and_then(|text| text.parse().ok());
        let all = self.range(prefix, version).await;
        all.into_iter()
            .map(|(key, version)| (key, version.expect("each key has one")))
            .collect()
    }

    async fn range<T>(&self, prefix: &str, of: impl Fn(&Value) -> T) -> Vec<(String, T)> {
        let answer = self.call("kv/range", &range_of(prefix)).await;
        let kvs = answer["kvs"].as_array().cloned().unwrap_or_default();
        let read = |kv: &Value| {
            let key = BASE64_STANDARD.decode(kv["key"].as_str()?).ok()?;
            Some((String::from_utf8(key).ok()?, of(kv)))
        };
        kvs.iter().map(|kv| read(kv).expect("it is text")).collect()
    }

    /// Whether it is of a version that can end the leases of live holders (etcd issue 15247), as Debian's 3.4.
    ///
    /// # Panics
    /// If the program does not start.
    pub fn lacks_fix(&self) -> bool {
        let output = std::process::Command::new(ETCD.name)
            .arg("--version")
            .output()
            .expect("etcd tells its version");
        String::from_utf8_lossy(&output.stdout).contains("etcd Version: 3.4.")
    }

    /// A counter among its metrics, over all labels.
    ///
    /// # Panics
    /// If it does not answer.
    pub async fn counter(&self, name: &str) -> u64 {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.port));
        let mut connection = Connection::open(address).await.expect("it accepts");
        let (_, metrics) = connection
            .send(Method::GET, "/metrics", "")
            .await
            .expect("it answers");
        let metrics = String::from_utf8_lossy(&metrics).into_owned();
        let of_name = metrics.lines().filter_map(|line| line.strip_prefix(name));
        let values = of_name.filter_map(|rest| rest.rsplit(' ').next()?.parse::<u64>().ok());
        values.sum()
    }

    /// Its log.
    pub fn log(&self) -> String {
        self.process()
            .as_ref()
            .map(Process::log)
            .unwrap_or_default()
    }

    fn signal(&self, signal: Signal) {
        if let Some(process) = &*self.process() {
            process.signal(signal);
        }
    }

    fn process(&self) -> MutexGuard<'_, Option<Process>> {
        self.process.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// Starts the process; false if it ended.
    fn launch(&self) -> bool {
        let peers = format!("http://127.0.0.1:{}", self.peers);
        let path = |name: &str| self.folder.path().join(name).display().to_string();
        let (members, member) = &self.options.members;
        let name = |member: usize| format!("member-{member}");
        let all = members.iter().enumerate();
        let all = all.map(|(member, port)| format!("{}=http://127.0.0.1:{port}", name(member)));
        let all: Vec<String> = all.collect();
        let own = members.get(*member).copied().unwrap_or(self.peers);
        let cluster = if all.is_empty() {
            format!("{}={peers}", name(0))
        } else {
            all.join(",")
        };
        let mut flags = vec![
            format!("--data-dir={}", self.data().display()),
            format!("--listen-client-urls={}", self.url()),
            format!("--advertise-client-urls={}", self.url()),
            format!("--listen-peer-urls={peers}"),
            format!("--initial-advertise-peer-urls=http://127.0.0.1:{own}"),
            format!("--name={}", name(*member)),
            format!("--initial-cluster={cluster}"),
        ];
        if self.options.tls {
            flags.extend([
                format!("--cert-file={}", path("server.crt")),
                format!("--key-file={}", path("server.key")),
                format!("--trusted-ca-file={}", path("ca.crt")),
                "--client-cert-auth".to_owned(),
            ]);
        }
        flags.extend(self.options.flags.iter().cloned());
        let log = self.folder.path().join("etcd.log");
        let process = Process::start(ETCD, flags, &[], None, &log);
        let start = Instant::now();
        while TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).is_err() {
            if process.has_ended() {
                *self.process() = Some(process);
                return false;
            }
            assert!(start.elapsed() < PATIENCE, "etcd: {}", process.log());
            thread::sleep(Duration::from_millis(10));
        }
        *self.process() = Some(process);
        true
    }
}
