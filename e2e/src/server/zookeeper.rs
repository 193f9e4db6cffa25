//! ZooKeeper servers, standalone or in an ensemble.

use std::{
    cell::Cell,
    io::{Read as _, Seek as _, Write as _},
    net::TcpStream,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use parking_lot::Mutex;
use pawl_fixtures::wait::wait_for;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{ChildProcess, ProgramSpec, certs::TlsIdentity, free_port, loopback_addresses};

pub mod ensemble;

const PROGRAM: ProgramSpec = ProgramSpec {
    name: "java",
    install_command: "apt-get install zookeeper",
};

/// Debian's server JAR. Its manifest lists the other JARs that it needs.
const SERVER_JAR: &str = "/usr/share/java/zookeeper.jar";

/// The environment variable that overrides the class path to test another server version, for
/// example `/opt/zookeeper/lib/*`.
const CLASS_PATH_ENV: &str = "PAWL_ZOOKEEPER_CLASS_PATH";

/// How long a server may take to start serving clients.
const SERVER_TIMEOUT: Duration = Duration::from_secs(50);

/// A ZooKeeper server on a free loopback port. It allows session timeouts from 2 to 20 ticks.
pub struct ZookeeperServer {
    port: u16,
    dir: TempDir,
    /// The directory with the certificates, which the server reads for each connection.
    certificates: Option<TempDir>,
    process: Mutex<Option<ChildProcess>>,
}

impl ZookeeperServer {
    /// Starts a standalone server with `tick` as its `tickTime`.
    ///
    /// # Panics
    /// If the server fails to start.
    pub fn start(tick: Duration) -> Self {
        Self::start_with(tick, Vec::new)
    }

    /// Starts a standalone server that also has a TLS port, and returns it with that port.
    ///
    /// The server presents `identity`, and requires client certificates issued by the CA whose
    /// PEM-encoded certificate is `authority`.
    ///
    /// # Panics
    /// If the server fails to start.
    pub fn start_with_tls(tick: Duration, identity: &TlsIdentity, authority: &str) -> (Self, u16) {
        let dir = TempDir::with_prefix("pawl-zookeeper-").expect("the directory can be created");
        let write_file = |name: &str, text: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, text).expect("the directory is writable");
            path.display().to_string()
        };
        let key_store = write_file(
            "own.pem",
            &format!("{}{}", identity.certificate, identity.key),
        );
        let trust_store = write_file("trusted.pem", authority);

        let port = Cell::new(0);
        let mut server = Self::start_with(tick, || {
            port.set(free_port());
            vec![
                format!("secureClientPort={}", port.get()),
                "secureClientPortAddress=127.0.0.1".to_owned(),
                "serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory".to_owned(),
                format!("ssl.keyStore.location={key_store}"),
                format!("ssl.trustStore.location={trust_store}"),
            ]
        });
        server.certificates = Some(dir);

        (server, port.get())
    }

    /// Starts a standalone server with extra configuration lines. They are regenerated for each
    /// attempt, so that a retry can use new ports.
    ///
    /// # Panics
    /// If the server fails to start.
    pub fn start_with(tick: Duration, extra_lines: impl Fn() -> Vec<String>) -> Self {
        for _ in 0..5 {
            let server = Self::new(tick, &extra_lines());
            server.launch();
            if server.wait_until_serving() {
                return server;
            }

            eprintln!(
                "ZooKeeper exited immediately, trying another port: {}",
                server.log()
            );
        }

        panic!("ZooKeeper failed to start");
    }

    /// Configures a server without starting it.
    fn new(tick: Duration, extra_lines: &[String]) -> Self {
        assert!(
            std::env::var_os(CLASS_PATH_ENV).is_some() || Path::new(SERVER_JAR).exists(),
            "ZooKeeper is not installed: {}",
            PROGRAM.install_command
        );

        let server = Self {
            port: free_port(),
            dir: TempDir::with_prefix("pawl-zookeeper-").expect("the directory can be created"),
            certificates: None,
            process: Mutex::new(None),
        };

        let dir = server.dir.path().display();
        let lines = [
            format!("tickTime={}", tick.as_millis()),
            format!("dataDir={dir}/data"),
            format!("clientPort={}", server.port),
            "clientPortAddress=127.0.0.1".to_owned(),
            "admin.enableServer=false".to_owned(),
            // All sidecars of a test connect from the same address, so lift the per-address limit.
            "maxClientCnxns=0".to_owned(),
        ];
        let config = [&lines, extra_lines].concat().join("\n");
        std::fs::write(server.dir.path().join("zoo.cfg"), config)
            .expect("the configuration can be written");

        server
    }

    /// The port on 127.0.0.1 that clients connect to.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The `spec.backend` of a policy that uses this server.
    pub fn backend(&self) -> Value {
        Self::backend_at([self.port])
    }

    /// The `spec.backend` of a policy that uses the members or proxies at these loopback ports.
    pub fn backend_at(ports: impl IntoIterator<Item = u16>) -> Value {
        json!({ "zookeeper": { "servers": loopback_addresses(ports) } })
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
        drop(self.process.lock().take());
    }

    /// Kills the server and restarts it with its data, on the same port.
    ///
    /// # Panics
    /// If the server fails to start.
    pub fn crash_and_restart(&self) {
        self.kill();
        self.launch();
        assert!(
            self.wait_until_serving(),
            "ZooKeeper failed to restart: {}",
            self.log()
        );
    }

    /// Backs up the server's data to `dir`, or restores it from there if `is_restore` is set. The
    /// server must be down.
    ///
    /// # Panics
    /// If a file cannot be copied.
    pub fn copy_data(&self, dir: &Path, is_restore: bool) {
        let data = self.dir.path().join("data");
        let (from, to) = if is_restore {
            (dir, data.as_path())
        } else {
            (data.as_path(), dir)
        };

        let _ = std::fs::remove_dir_all(to);
        copy_dir(from, to).expect("the data can be copied");
    }

    /// Runs a command such as `ls -R /pawl` in ZooKeeper's own client (the one behind `zkCli.sh`),
    /// and returns its output.
    ///
    /// # Panics
    /// If the client cannot be started.
    pub fn run_cli(&self, command: &[&str]) -> String {
        self.run_cli_with(command, Stdio::null())
    }

    /// Like [`Self::run_cli`], with one command on each line. A command that fails is skipped.
    ///
    /// # Panics
    /// If the client cannot be started.
    pub fn run_cli_script(&self, script: &str) -> String {
        let mut input = tempfile::tempfile().expect("the file can be created");
        writeln!(input, "{script}").expect("the file is writable");
        input.rewind().expect("the file is seekable");
        self.run_cli_with(&[], input.into())
    }

    fn run_cli_with(&self, command: &[&str], input: Stdio) -> String {
        let server = format!("127.0.0.1:{}", self.port);
        let output = Command::new(PROGRAM.name)
            .args(["-XX:TieredStopAtLevel=1", "-cp", &class_path()])
            .args(["org.apache.zookeeper.ZooKeeperMain", "-server", &server])
            .args(command)
            .env("LC_ALL", "C.UTF-8")
            .stdin(input)
            .output()
            .expect("ZooKeeper's client starts");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// The number of znodes.
    ///
    /// # Panics
    /// If the server does not respond.
    pub fn znode_count(&self) -> usize {
        self.status_counter("Node count: ")
    }

    /// The number of requests that the server has received.
    ///
    /// # Panics
    /// If the server does not respond.
    pub fn request_count(&self) -> usize {
        self.status_counter("Received: ")
    }

    /// The id of the last transaction (zxid), which increases with every write.
    ///
    /// # Panics
    /// If the server does not respond.
    pub fn last_zxid(&self) -> u64 {
        let status = self.status().expect("the server responds");
        let zxid = status
            .lines()
            .find_map(|line| line.strip_prefix("Zxid: 0x"));
        zxid.and_then(|zxid| u64::from_str_radix(zxid, 16).ok())
            .expect(&status)
    }

    /// Parses the number that follows `label` in the server's status.
    fn status_counter(&self, label: &str) -> usize {
        let status = self.status().expect("the server responds");
        let count = status.lines().find_map(|line| line.strip_prefix(label));
        count.and_then(|count| count.parse().ok()).expect(&status)
    }

    /// The server's log, including the output from before any restart.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Starts the process without waiting for it.
    fn launch(&self) {
        let arguments = [
            "-Xmx128m",
            "-XX:+UseSerialGC",
            "-XX:TieredStopAtLevel=1",
            "-XX:-UsePerfData",
            // The tests kill processes, not machines, and written data survives a process crash
            // without fsync.
            "-Dzookeeper.forceSync=no",
            // How often empty container znodes are deleted.
            "-Dznode.container.checkIntervalMs=1000",
            "-cp",
            &class_path(),
            "org.apache.zookeeper.server.quorum.QuorumPeerMain",
        ]
        .map(str::to_owned);
        let config = self.dir.path().join("zoo.cfg").display().to_string();

        let process = ChildProcess::start(
            PROGRAM,
            arguments.into_iter().chain([config]),
            &[],
            None,
            &self.dir.path().join("log"),
        );
        *self.process.lock() = Some(process);
    }

    /// Waits until the server serves clients. Returns `false` if it exits instead.
    fn wait_until_serving(&self) -> bool {
        let has_exited = || {
            self.process
                .lock()
                .as_ref()
                .is_none_or(ChildProcess::has_exited)
        };
        wait_for("ZooKeeper to respond")
            .within(SERVER_TIMEOUT)
            .every(Duration::from_millis(30))
            .with_log(&|| self.log())
            .block_until(|| self.mode().is_some() || has_exited());
        !has_exited()
    }

    /// The server's role (`standalone`, `leader` or `follower`), or `None` if it is not serving
    /// clients.
    fn mode(&self) -> Option<String> {
        let status = self.status().ok()?;
        let mode = status.lines().find_map(|line| line.strip_prefix("Mode: "));
        mode.map(str::to_owned)
    }

    /// Sends the four-letter command `srvr`, and returns the response.
    fn status(&self) -> std::io::Result<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        stream.write_all(b"srvr")?;

        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    }

    fn signal(&self, signal: Signal) {
        if let Some(process) = &*self.process.lock() {
            process.signal(signal);
        }
    }
}

fn class_path() -> String {
    // TLS needs a JAR that is missing from Debian's manifest.
    let debian = || format!("{SERVER_JAR}:/usr/share/java/netty-codec.jar");
    std::env::var(CLASS_PATH_ENV).unwrap_or_else(|_| debian())
}

fn copy_dir(from: &Path, to: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
