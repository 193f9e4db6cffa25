//! A Redis server.

use std::{
    ffi::OsString,
    net::Ipv4Addr,
    sync::{Arc, LazyLock},
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use pawl_fixtures::wait::wait_for;
use redis::{Connection, FromRedisValue, RedisResult};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{
    ChildProcess, ProgramSpec,
    certs::{CertificateAuthority, TlsIdentity},
    free_port, preload,
};

/// The server binary: Debian's `redis-server`, unless `PAWL_REDIS_SERVER` names another one, such
/// as a newer Redis or Valkey.
pub(super) static PROGRAM: LazyLock<ProgramSpec> = LazyLock::new(|| ProgramSpec {
    name: match std::env::var("PAWL_REDIS_SERVER") {
        Ok(program) if !program.is_empty() => program.leak(),
        _ => "redis-server",
    },
    install_command: "apt-get install redis-server",
});

/// The library that makes a server look old.
static EARLY_START: LazyLock<Vec<u8>> =
    LazyLock::new(|| preload::compile(include_str!("early_start.c")));

/// How long a server may take to start responding.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);

/// Options for starting a server.
#[derive(Clone, Default)]
pub struct RedisOptions {
    /// Whether the server reports its true uptime, so that its first use has a recovery pause.
    /// Otherwise it seems to have run for two hours, until it is restarted. That needs Linux.
    pub is_new: bool,
    /// Whether to persist data in an append-only file that is synced after every command.
    pub appendonly: bool,
    /// Enables TLS on a second port. Holds the CA certificate for verifying clients (`None` if they
    /// need no certificate) and the server's identity.
    pub tls: Option<(Option<String>, TlsIdentity)>,
    /// The port of the primary, if this server is a replica.
    pub replica_of: Option<u16>,
    /// Additional directives, such as `maxmemory 3mb`, or
    /// `user app on >secret ~pawl:* &pawl:* +@all`.
    pub directives: Vec<String>,
    /// Additional environment variables, such as `LD_PRELOAD`.
    pub environment: Vec<(&'static str, OsString)>,
}

/// A Redis server on free loopback ports. It is killed on drop.
pub struct RedisServer {
    options: Arc<RedisOptions>,
    host: Mutex<Ipv4Addr>,
    port: u16,
    tls_port: u16,
    dir: TempDir,
    process: Mutex<Option<ChildProcess>>,
}

impl RedisServer {
    /// Starts a server and waits until it responds.
    ///
    /// # Panics
    /// If the server fails to start.
    pub fn start(options: RedisOptions) -> Self {
        let options = Arc::new(options);

        // Retry, because another process may bind one of the ports first.
        for _ in 0..5 {
            let server = Self {
                host: Mutex::new(Ipv4Addr::LOCALHOST),
                port: free_port(),
                tls_port: free_port(),
                dir: TempDir::with_prefix("pawl-redis-").expect("the directory can be created"),
                options: Arc::clone(&options),
                process: Mutex::new(None),
            };
            if server.launch(&server.first_environment()) {
                return server;
            }

            eprintln!(
                "redis-server exited immediately, trying other ports: {}",
                server.log()
            );
        }

        panic!("redis-server failed to start");
    }

    /// Starts a server with the default options, except that it reports its true uptime.
    pub fn start_new() -> Self {
        Self::start(RedisOptions {
            is_new: true,
            ..RedisOptions::default()
        })
    }

    /// The IP address, which is 127.0.0.1 until [`RedisServer::restart_at`] changes it.
    pub fn host(&self) -> Ipv4Addr {
        *self.host.lock()
    }

    /// The plaintext address, as `host:port`.
    pub fn address(&self) -> String {
        format!("{}:{}", self.host(), self.port)
    }

    /// The plaintext port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The TLS port.
    pub fn tls_port(&self) -> u16 {
        self.tls_port
    }

    /// The server's process id.
    ///
    /// # Panics
    /// If the server is not running.
    pub fn id(&self) -> i32 {
        self.process().as_ref().expect("the server is running").id()
    }

    /// The plaintext URL.
    pub fn url(&self) -> String {
        format!("redis://{}", self.address())
    }

    /// The `spec.backend` of a policy that uses this server.
    pub fn backend(&self) -> Value {
        json!({ "redis": { "url": self.url() } })
    }

    /// The `spec.backend` of a policy that uses the server or proxy at a loopback port.
    pub fn backend_at(port: u16) -> Value {
        json!({ "redis": { "url": format!("redis://127.0.0.1:{port}") } })
    }

    /// The TLS URL, with the host name `localhost`.
    pub fn tls_url(&self) -> String {
        format!("rediss://localhost:{}", self.tls_port)
    }

    /// Pauses the server (SIGSTOP).
    pub fn pause(&self) {
        self.with_process(|process| process.signal(Signal::STOP));
    }

    /// Resumes the server (SIGCONT).
    pub fn resume(&self) {
        self.with_process(|process| process.signal(Signal::CONT));
    }

    /// Kills the server and waits for it to exit.
    pub fn kill(&self) {
        drop(self.process().take());
    }

    /// Restarts the server after [`RedisServer::kill`], with the same ports and data.
    ///
    /// # Panics
    /// If the server fails to start.
    pub fn restart(&self) {
        assert!(
            self.launch(&self.options.environment),
            "redis-server failed to restart: {}",
            self.log()
        );
    }

    /// Like [`RedisServer::restart`], but at another loopback address, as a pod gets a new one.
    /// That needs Linux.
    ///
    /// # Panics
    /// If the server fails to start.
    pub fn restart_at(&self, host: Ipv4Addr) {
        let path = self.dir.path().join("redis.conf");
        let config = std::fs::read_to_string(&path).expect("the server has run");
        let config = format!("{config}\nbind {host}\nbind-source-addr {host}\n");
        std::fs::write(path, config).expect("the directory is writable");

        *self.host.lock() = host;
        self.restart();
    }

    /// Deletes the persisted data. Call this after [`RedisServer::kill`].
    pub fn delete_data(&self) {
        // The directory does not exist if the server has no append-only file.
        drop(std::fs::remove_dir_all(
            self.dir.path().join("appendonlydir"),
        ));
    }

    /// Runs a command as the administrator on a new connection.
    ///
    /// # Panics
    /// If the server cannot be reached or returns an error.
    pub fn run<T: FromRedisValue>(&self, args: &[&str]) -> T {
        self.try_run(args)
            .unwrap_or_else(|error| panic!("{args:?}: {error}"))
    }

    /// Like [`RedisServer::run`], but returns errors instead of panicking.
    ///
    /// # Errors
    /// If the server cannot be reached or returns an error.
    pub fn try_run<T: FromRedisValue>(&self, args: &[&str]) -> RedisResult<T> {
        command(args).query(&mut self.connect()?)
    }

    /// Closes all normal and pub/sub client connections. Replicas stay connected.
    pub fn kill_clients(&self) {
        let _: i64 = self.run(&["CLIENT", "KILL", "TYPE", "normal"]);
        let _: i64 = self.run(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    }

    /// How often a command has been called since startup or `CONFIG RESETSTAT`, including failed
    /// calls.
    pub fn call_count(&self, name: &str) -> u64 {
        self.command_stat(name, "calls")
    }

    /// A total that `INFO commandstats` shows for a command, such as `calls` or `usec`.
    pub fn command_stat(&self, name: &str, field: &str) -> u64 {
        let stats: String = self.run(&["INFO", "commandstats"]);
        let (command, field) = (format!("cmdstat_{name}:"), format!("{field}="));
        let line = stats.lines().find_map(|line| line.strip_prefix(&command));
        line.and_then(|line| line.split(',').find_map(|it| it.strip_prefix(&field)))
            .map_or(0, |number| number.parse().expect("a number"))
    }

    /// The server's log, or an empty string if it is not running.
    pub fn log(&self) -> String {
        self.process().as_ref().map_or_default(ChildProcess::log)
    }

    fn with_process(&self, action: impl FnOnce(&ChildProcess)) {
        action(self.process().as_ref().expect("the server is running"));
    }

    fn process(&self) -> MutexGuard<'_, Option<ChildProcess>> {
        self.process.lock()
    }

    fn connect(&self) -> RedisResult<Connection> {
        redis::Client::open(self.url())?.get_connection_with_timeout(Duration::from_secs(5))
    }

    /// Returns the environment of the server's first start.
    fn first_environment(&self) -> Vec<(&'static str, OsString)> {
        let mut environment = self.options.environment.clone();
        if self.options.is_new || !cfg!(target_os = "linux") {
            return environment;
        }

        let library = self.dir.path().join("early_start.so");
        std::fs::write(&library, &*EARLY_START).expect("the directory is writable");

        // The first library that defines a function wins.
        let mut libraries = library.into_os_string();
        for (_, other) in environment.extract_if(.., |(name, _)| *name == "LD_PRELOAD") {
            libraries.extend([":".into(), other]);
        }
        environment.push(("LD_PRELOAD", libraries));
        environment
    }

    /// Starts the process and waits until it responds. Returns `false` if it exits instead.
    fn launch(&self, environment: &[(&str, OsString)]) -> bool {
        let dir = self.dir.path();
        let config = dir.join("redis.conf");
        // Keep an existing file. A Sentinel may have rewritten it, and the server must keep its
        // role across a restart.
        if !config.exists() {
            std::fs::write(&config, self.directives().join("\n"))
                .expect("the directory is writable");
        }

        let process = ChildProcess::start(*PROGRAM, [&config], environment, None, &dir.join("log"));

        let responds = || {
            let reply = self
                .connect()
                .and_then(|mut connection| command(&["PING"]).query::<String>(&mut connection));
            // A server with a password rejects the command, but that also shows that it is up.
            reply
                .err()
                .is_none_or(|error| matches!(error.code(), Some("NOAUTH" | "NOPERM")))
        };
        wait_for("redis-server to respond")
            .within(STARTUP_TIMEOUT)
            .every(Duration::from_millis(5))
            .with_log(&|| process.log())
            .block_until(|| process.has_exited() || responds());
        if process.has_exited() {
            return false;
        }

        *self.process() = Some(process);
        true
    }

    fn directives(&self) -> Vec<String> {
        let mut lines = vec![
            format!("port {}", self.port),
            "bind 127.0.0.1".to_owned(),
            format!("dir {}", self.dir.path().display()),
            "save \"\"".to_owned(),
            "enable-debug-command yes".to_owned(),
            "repl-diskless-sync-delay 0".to_owned(),
        ];

        if self.options.appendonly {
            lines.extend(["appendonly yes", "appendfsync always"].map(str::to_owned));
        }

        if let Some((client_ca, identity)) = &self.options.tls {
            let dir = self.dir.path();
            identity.write(dir, "server");
            let path = |name: &str| dir.join(name).display().to_string();
            let authority = client_ca
                .clone()
                .unwrap_or_else(|| CertificateAuthority::new("nobody").certificate());
            std::fs::write(dir.join("clients.crt"), authority).expect("the directory is writable");
            lines.extend([
                format!("tls-port {}", self.tls_port),
                format!("tls-cert-file {}", path("server.crt")),
                format!("tls-key-file {}", path("server.key")),
                format!("tls-ca-cert-file {}", path("clients.crt")),
                format!(
                    "tls-auth-clients {}",
                    if client_ca.is_some() { "yes" } else { "no" }
                ),
            ]);
        }

        if let Some(primary) = self.options.replica_of {
            lines.push(format!("replicaof 127.0.0.1 {primary}"));
        }

        lines.extend(self.options.directives.iter().cloned());
        lines
    }
}

fn command(args: &[&str]) -> redis::Cmd {
    let mut command = redis::Cmd::new();
    for arg in args {
        command.arg(arg);
    }
    command
}
