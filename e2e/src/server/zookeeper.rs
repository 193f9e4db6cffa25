//! ZooKeeper servers: one alone, or an ensemble.

use std::{
    cell::Cell,
    io::{Read as _, Write as _},
    net::TcpStream,
    path::Path,
    process::Command,
    thread::sleep,
    time::Duration,
};

use parking_lot::Mutex;
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::time::Instant;

use super::{Process, Program, certs::Identity, free_port};

pub mod ensemble;

const PROGRAM: Program = Program {
    name: "java",
    install: "apt-get install zookeeper",
};
/// Debian's server. Its manifest names the other archives that it needs.
const ARCHIVE: &str = "/usr/share/java/zookeeper.jar";
/// The environment variable with the class path of another server, such as `/folder/*`.
const CLASS_PATH: &str = "PAWL_ZOOKEEPER_CLASS_PATH";
/// How long a server may take to answer.
const PATIENCE: Duration = Duration::from_secs(50);

/// A ZooKeeper server on a port of its own. Its shortest session timeout is two ticks, its longest one 20.
pub struct ZookeeperServer {
    port: u16,
    folder: TempDir,
    /// Its certificates, which it reads for each connection.
    certificates: Option<TempDir>,
    process: Mutex<Option<Process>>,
}

impl ZookeeperServer {
    /// Starts a standalone server with this tick.
    ///
    /// # Panics
    /// If it does not start.
    pub fn start(tick: Duration) -> Self {
        Self::start_with(tick, Vec::new)
    }

    /// Starts a standalone server that also serves TLS, with this identity, to clients that show a certificate of this authority.
    /// Returns the port for them.
    ///
    /// # Panics
    /// If it does not start.
    pub fn start_with_tls(tick: Duration, identity: &Identity, authority: &str) -> (Self, u16) {
        let folder = TempDir::with_prefix("pawl-zookeeper-").expect("the folder can be created");
        let file = |name: &str, text: &str| {
            let path = folder.path().join(name);
            std::fs::write(&path, text).expect("the folder can be written");
            path.display().to_string()
        };
        let own = file(
            "own.pem",
            &format!("{}{}", identity.certificate, identity.key),
        );
        let trusted = file("trusted.pem", authority);
        let port = Cell::new(0);
        let mut server = Self::start_with(tick, || {
            port.set(free_port());
            vec![
                format!("secureClientPort={}", port.get()),
                "secureClientPortAddress=127.0.0.1".to_owned(),
                "serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory".to_owned(),
                format!("ssl.keyStore.location={own}"),
                format!("ssl.trustStore.location={trusted}"),
            ]
        });
        server.certificates = Some(folder);
        (server, port.get())
    }

    /// Starts one with further lines of its configuration, which are made anew for each attempt.
    fn start_with(tick: Duration, lines: impl Fn() -> Vec<String>) -> Self {
        for _ in 0..5 {
            let server = Self::new(tick, &lines());
            server.launch();
            if server.wait() {
                return server;
            }
            eprintln!(
                "ZooKeeper ended at once, trying another port: {}",
                server.log()
            );
        }
        panic!("ZooKeeper does not start");
    }

    /// A server that is not started yet, with further lines of its configuration.
    fn new(tick: Duration, more: &[String]) -> Self {
        assert!(
            std::env::var_os(CLASS_PATH).is_some() || Path::new(ARCHIVE).exists(),
            "ZooKeeper is not installed: apt-get install {}",
            PROGRAM.install
        );
        let server = Self {
            port: free_port(),
            folder: TempDir::with_prefix("pawl-zookeeper-").expect("the folder can be created"),
            certificates: None,
            process: Mutex::new(None),
        };
        let folder = server.folder.path().display();
        let lines = [
            format!("tickTime={}", tick.as_millis()),
            format!("dataDir={folder}/data"),
            format!("clientPort={}", server.port),
            "clientPortAddress=127.0.0.1".to_owned(),
            "admin.enableServer=false".to_owned(),
            // Each sidecar of a test is a separate client with the same address.
            "maxClientCnxns=0".to_owned(),
        ];
        let config = [&lines, more].concat().join("\n");
        std::fs::write(server.folder.path().join("zoo.cfg"), config)
            .expect("the configuration can be written");
        server
    }

    /// Its port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Stops its process (SIGSTOP).
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Continues its process (SIGCONT).
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Kills it.
    pub fn kill(&self) {
        drop(self.process.lock().take());
    }

    /// Kills it and starts it again on the same port and data.
    ///
    /// # Panics
    /// If it does not start.
    pub fn crash_and_restart(&self) {
        self.kill();
        self.launch();
        assert!(self.wait(), "it does not start again: {}", self.log());
    }

    /// Copies its data to this folder, or back from there, while it is down.
    ///
    /// # Panics
    /// If a file cannot be copied.
    pub fn copy_data(&self, folder: &Path, is_restored: bool) {
        let data = self.folder.path().join("data");
        let (from, to) = if is_restored {
            (folder, data.as_path())
        } else {
            (data.as_path(), folder)
        };
        let _ = std::fs::remove_dir_all(to);
        copy(from, to).expect("the data can be copied");
    }

    /// Runs a command of ZooKeeper's own client, which `zkCli.sh` starts, such as `ls -R /pawl`, and returns its output.
    ///
    /// # Panics
    /// If the client cannot be started.
    pub fn run(&self, command: &[&str]) -> String {
        let server = format!("127.0.0.1:{}", self.port);
        let output = Command::new(PROGRAM.name)
            .args(["-XX:TieredStopAtLevel=1", "-cp", &class_path()])
            .args(["org.apache.zookeeper.ZooKeeperMain", "-server", &server])
            .args(command)
            .output();
        let output = output.expect("ZooKeeper's client starts");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// The number of its nodes.
    ///
    /// # Panics
    /// If it does not answer.
    pub fn nodes(&self) -> usize {
        self.count("Node count: ")
    }

    /// The number of requests that it has received.
    ///
    /// # Panics
    /// If it does not answer.
    pub fn received(&self) -> usize {
        self.count("Received: ")
    }

    /// The number of its last transaction.
    ///
    /// # Panics
    /// If it does not answer.
    pub fn writes(&self) -> u64 {
        let status = self.status().expect("it answers");
        let zxid = status
            .lines()
            .find_map(|line| line.strip_prefix("Zxid: 0x"));
        zxid.and_then(|zxid| u64::from_str_radix(zxid, 16).ok())
            .expect(&status)
    }

    fn count(&self, name: &str) -> usize {
        let status = self.status().expect("it answers");
        let count = status.lines().find_map(|line| line.strip_prefix(name));
        count.and_then(|count| count.parse().ok()).expect(&status)
    }

    /// Its output so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    /// Starts the process.
    fn launch(&self) {
        let arguments = [
            "-Xmx128m",
            "-XX:+UseSerialGC",
            "-XX:TieredStopAtLevel=1",
            "-XX:-UsePerfData",
            // The tests kill processes, not machines, and written data survives the end of a process without an fsync.
            "-Dzookeeper.forceSync=no",
            // How often it deletes containers that are empty.
            "-Dznode.container.checkIntervalMs=1000",
            "-cp",
            &class_path(),
            "org.apache.zookeeper.server.quorum.QuorumPeerMain",
        ]
        .map(str::to_owned);
        let config = self.folder.path().join("zoo.cfg").display().to_string();
        let process = Process::start(
            PROGRAM,
            arguments.into_iter().chain([config]),
            &[],
            None,
            &self.folder.path().join("log"),
        );
        *self.process.lock() = Some(process);
    }

    /// Waits until it serves clients. Returns false if it ends instead.
    fn wait(&self) -> bool {
        let start = Instant::now();
        while self.mode().is_none() {
            if self.process.lock().as_ref().is_none_or(Process::has_ended) {
                return false;
            }
            assert!(
                start.elapsed() < PATIENCE,
                "ZooKeeper does not answer: {}",
                self.log()
            );
            sleep(Duration::from_millis(30));
        }
        true
    }

    /// Its role: `standalone`, `leader` or `follower`. `None` if it does not serve clients.
    fn mode(&self) -> Option<String> {
        let status = self.status().ok()?;
        let mode = status.lines().find_map(|line| line.strip_prefix("Mode: "));
        mode.map(str::to_owned)
    }

    /// The answer to the command `srvr`.
    fn status(&self) -> std::io::Result<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        stream.write_all(b"srvr")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    }

    fn signal(&self, signal: Signal) {
        if let Some(process) = &*self.process.lock() {
            process.signal(signal);
        }
    }
}

fn class_path() -> String {
    // TLS needs an archive that the manifest forgets.
    let debian = || format!("{ARCHIVE}:/usr/share/java/netty-codec.jar");
    std::env::var(CLASS_PATH).unwrap_or_else(|_| debian())
}

fn copy(from: &Path, to: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
