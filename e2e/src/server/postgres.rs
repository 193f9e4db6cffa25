//! Debian's Postgres, on a free loopback port.
//!
//! Each server has its own data directory, copied from a template that is created once per machine.
//! Postgres refuses to run as root, so tests that run as root start it as the user `postgres`.

#![expect(
    clippy::panic,
    reason = "a test must fail, with the reason, if its server cannot be started"
)]

use std::{
    ffi::OsString,
    fmt::Write as _,
    fs,
    net::{IpAddr, Ipv4Addr},
    os::unix::fs::{PermissionsExt as _, chown},
    sync::Arc,
    thread,
    time::Duration,
};

use parking_lot::Mutex;
use pawl_backends::{
    Participant, Scope,
    postgres::{Credentials, Endpoint, PostgresConfig, PostgresMode, SchemaName},
};
use pawl_fixtures::wait::wait_for;
use pawl_kit::clock::Clock;
use pawl_lock::Ttl;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::Instant;

use super::{ChildProcess, ProgramSpec, certs::TlsIdentity, free_port};

mod faults;
mod package;
pub mod patroni;
mod template;

pub use package::install_dir;
use package::{
    as_server_user, bin_dir, child_pids, client_command, panic_missing, run, server_program,
};
pub(super) use package::{create_temp_dir, path_str, server_user};

/// How long a server may take to start or stop.
const SERVER_TIMEOUT: Duration = Duration::from_secs(30);

/// The SQL clauses that select all client sessions except the current one.
const FROM_CLIENT_SESSIONS: &str =
    "FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";

/// Options for starting a server.
#[derive(Clone)]
pub struct PostgresOptions {
    /// The address to listen on.
    pub address: IpAddr,
    /// Maximum number of connections.
    pub max_connections: u32,
    /// Additional `postgresql.conf` settings, as pairs of name and value.
    pub settings: Vec<(&'static str, String)>,
    /// Additional environment variables of the server.
    pub environment: Vec<(&'static str, OsString)>,
    /// The lines of `pg_hba.conf`. The default trusts all users, also for replication.
    pub hba: String,
    /// Whether to run `initdb` for a new database cluster. Otherwise the server is a copy of the
    /// template, and shares its system identifier with all other copies.
    pub is_new_cluster: bool,
    /// Enables TLS. Holds the server's identity and the PEM-encoded CA certificate for verifying
    /// clients.
    pub tls: Option<(TlsIdentity, String)>,
}

impl Default for PostgresOptions {
    fn default() -> Self {
        Self {
            address: IpAddr::V4(Ipv4Addr::LOCALHOST),
            max_connections: 200,
            settings: Vec::new(),
            environment: Vec::new(),
            hba: "host all all all trust\nhost replication all all trust".to_owned(),
            is_new_cluster: false,
            tls: None,
        }
    }
}

/// A running Postgres server. It is shut down on drop.
pub struct PostgresServer {
    dir: TempDir,
    options: PostgresOptions,
    port: u16,
    process: Mutex<Option<ChildProcess>>,
}

impl PostgresServer {
    /// Starts a server and waits until it accepts queries.
    ///
    /// # Panics
    /// If the package is missing or the server fails to start.
    pub fn start(options: PostgresOptions) -> Self {
        let dir = create_temp_dir();
        let data = dir.path().join("data");
        if options.is_new_cluster {
            template::initdb(&data);
        } else {
            template::copy(&data);
        }

        let server = Self {
            port: free_port(),
            dir,
            options,
            process: Mutex::new(None),
        };
        server.configure();
        server.launch();
        server
    }

    /// The port that clients connect to.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The connection URL for clients, without user and password.
    pub fn url(&self) -> String {
        format!("postgres://{}:{}/postgres", self.options.address, self.port)
    }

    /// The `spec.backend` of a policy that uses this server on 127.0.0.1, as the superuser.
    pub fn backend(&self, mode: PostgresMode) -> Value {
        Self::backend_at(self.port, mode)
    }

    /// Like [`Self::backend`], for the server, pooler or proxy at a loopback port.
    pub fn backend_at(port: u16, mode: PostgresMode) -> Value {
        json!({ "postgres": { "url": multi_host_url([port]), "mode": format!("{mode:?}") } })
    }

    /// Runs SQL as the superuser and returns the rows as text, with columns separated by `|`.
    ///
    /// # Panics
    /// If the SQL fails.
    pub fn sql(&self, sql: &str) -> Vec<String> {
        self.try_sql(sql).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Runs SQL whose last row is a number, and returns that number.
    ///
    /// # Panics
    /// If the SQL fails, or returns something else.
    pub fn select_number(&self, sql: &str) -> u64 {
        let number = self.sql(sql).last().and_then(|row| row.parse().ok());
        number.unwrap_or_else(|| panic!("`{sql}` returned no number"))
    }

    /// Returns a counter of the transactions that have written or locked a row.
    pub fn count_writes(&self) -> u64 {
        self.select_number("SELECT txid_snapshot_xmax(txid_current_snapshot())")
    }

    /// Like [`Self::sql`], but returns the stderr of `psql` on failure.
    pub fn try_sql(&self, sql: &str) -> Result<Vec<String>, String> {
        psql(&self.url(), sql)
    }

    /// The server's log, including the output from before any restart.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Pauses all of the server's processes (SIGSTOP).
    pub fn pause(&self) {
        self.signal_all(Signal::STOP);
    }

    /// Resumes all of the server's processes (SIGCONT).
    pub fn resume(&self) {
        self.signal_all(Signal::CONT);
    }

    /// Crashes the server without a checkpoint, and restarts it on the same port.
    pub fn crash_and_restart(&self) {
        self.crash();
        self.launch();
    }

    /// Stops the server without a checkpoint (SIGQUIT), so that its next start runs crash recovery.
    pub fn crash(&self) {
        self.stop_with(Signal::QUIT);
    }

    /// Kills the process of one client session (SIGKILL), as the OOM killer would.
    ///
    /// The server then terminates its other processes and runs crash recovery, which may lose
    /// asynchronously committed transactions.
    ///
    /// # Panics
    /// If no client is connected, or the server does not recover.
    pub fn kill_client_session(&self) {
        let find_session = || {
            let sessions = self.sql(&format!("SELECT pid {FROM_CLIENT_SESSIONS} LIMIT 1"));
            sessions.first().and_then(|process| process.parse().ok())
        };

        // Clients that an earlier fault disconnected may still be reconnecting.
        let found = (0..100).find_map(|_| {
            find_session().or_else(|| {
                std::thread::sleep(Duration::from_millis(100));
                None
            })
        });
        let process = found
            .and_then(Pid::from_raw)
            .expect("a client is connected");

        kill_process(process, Signal::KILL).expect("the process exists");
        self.wait_until_ready();
    }

    /// Terminates all client sessions, as an administrator might.
    ///
    /// # Panics
    /// If the server cannot be reached.
    pub fn terminate_sessions(&self) {
        self.sql(&format!(
            "SELECT pg_terminate_backend(pid) {FROM_CLIENT_SESSIONS}"
        ));
    }

    /// Starts the server's process and waits until it accepts queries.
    ///
    /// # Panics
    /// If the server does not respond.
    pub fn launch(&self) {
        let data = self.dir.path().join("data");
        let process = ChildProcess::start(
            ProgramSpec {
                name: server_program(),
                install_command: "apt-get install postgresql",
            },
            ["-D", path_str(&data)],
            &self.options.environment,
            server_user().map(|_| "postgres"),
            &self.dir.path().join("log"),
        );
        *self.lock_process() = Some(process);

        self.wait_until_ready();
    }

    fn wait_until_ready(&self) {
        wait_for("postgres to respond")
            .within(SERVER_TIMEOUT)
            .every(Duration::from_millis(20))
            .with_log(&|| self.log())
            .block_until(|| {
                assert!(!self.has_exited(), "postgres did not start: {}", self.log());
                self.try_sql("SELECT").is_ok()
            });
    }

    fn configure(&self) {
        let data = self.dir.path().join("data");
        let mut conf = format!(
            "listen_addresses = '{}'\nport = {}\nmax_connections = {}\n\
             superuser_reserved_connections = 2\nunix_socket_directories = ''\nfsync = off\n\
             full_page_writes = off\nshared_buffers = '16MB'\nmax_wal_size = '64MB'\n\
             dynamic_shared_memory_type = 'mmap'\nautovacuum_naptime = '5s'\nlog_min_messages = 'warning'\n",
            self.options.address, self.port, self.options.max_connections
        );
        for (name, value) in &self.options.settings {
            writeln!(conf, "{name} = '{value}'").expect("writing to a String cannot fail");
        }

        if let Some(tls) = &self.options.tls {
            let (server, client_authority) = tls;
            self.write_file("server.crt", &server.certificate);
            self.write_file("server.key", &server.key);
            self.write_file("clients.crt", client_authority);
            conf.push_str(
                "ssl = on\nssl_cert_file = 'server.crt'\nssl_key_file = 'server.key'\nssl_ca_file = 'clients.crt'\n",
            );
        }

        fs::write(data.join("postgresql.auto.conf"), conf).expect("the settings can be written");
        fs::write(data.join("pg_hba.conf"), &self.options.hba).expect("the rules can be written");
    }

    /// Writes a file to the data directory, readable only by the server.
    ///
    /// # Panics
    /// If the file cannot be written.
    pub fn write_file(&self, name: &str, text: &str) {
        let file = self.dir.path().join("data").join(name);
        fs::write(&file, text).expect("the file can be written");

        fs::set_permissions(&file, fs::Permissions::from_mode(0o600))
            .expect("the file belongs to this user");
        if let Some((user, group)) = server_user() {
            chown(&file, Some(user), Some(group)).expect("root can change a file's owner");
        }
    }

    /// Sends a signal to all processes of the server, and returns their ids.
    fn signal_all(&self, signal: Signal) -> Vec<i32> {
        let Some(main) = self.lock_process().as_ref().map(ChildProcess::id) else {
            return Vec::new();
        };

        // The children are listed before any signal is sent, and the main process is signalled
        // first.
        let mut processes = vec![main];
        processes.extend(child_pids(main));

        for process in processes.iter().copied().filter_map(Pid::from_raw) {
            // The process may already have exited.
            kill_process(process, signal).ok();
        }

        processes
    }

    /// Sends a signal to the main process, and waits for it to exit.
    fn stop_with(&self, signal: Signal) {
        let Some(process) = self.lock_process().take() else {
            return;
        };

        process.signal(signal);
        let start = Instant::now();
        while !process.has_exited() && start.elapsed() < SERVER_TIMEOUT {
            thread::sleep(Duration::from_millis(5));
        }
    }

    fn lock_process(&self) -> parking_lot::MutexGuard<'_, Option<ChildProcess>> {
        self.process.lock()
    }
}

impl Drop for PostgresServer {
    fn drop(&mut self) {
        self.resume();
        self.stop_with(Signal::QUIT);
    }
}

/// Runs SQL as the superuser. Returns the rows, or the stderr of `psql`.
pub(super) fn psql(url: &str, sql: &str) -> Result<Vec<String>, String> {
    let output = client_command(path_str(&bin_dir().join("psql")))
        .args(["-d", url, "-U", "postgres"])
        .args(["-AtqX", "-v", "ON_ERROR_STOP=1", "-c", sql])
        .env("PGCONNECT_TIMEOUT", "5")
        .output()
        .unwrap_or_else(|error| panic_missing("psql", &error));
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }

    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().map(str::to_owned).collect())
}

/// Returns a URL that lists the servers at these loopback ports, in this order.
pub fn multi_host_url(ports: impl IntoIterator<Item = u16>) -> String {
    let hosts = super::loopback_addresses(ports);
    format!("postgres://postgres@{}/postgres", hosts.join(","))
}

/// Builds a backend configuration that connects to `url` as the superuser, without TLS.
///
/// # Panics
/// If the URL is invalid.
pub fn config(url: &str, mode: PostgresMode, scope: &Scope) -> PostgresConfig {
    PostgresConfig {
        endpoint: Endpoint::try_new(url).expect("a valid endpoint"),
        mode,
        schema: SchemaName::default(),
        trusted_roles: Vec::new(),
        scope: scope.clone(),
        participant: Participant::default(),
        identity: format!("test-{}", std::process::id()),
        ttl: Ttl::try_new(Duration::from_secs(10)).expect("a valid ttl"),
        max_ttl: Ttl::try_new(Duration::from_mins(1)).expect("a valid ttl"),
        credentials: Arc::new(|| {
            Ok(Credentials {
                username: Some("postgres".to_owned()),
                password: None,
            })
        }),
        tls: None,
        requires_channel_binding: false,
        secrets_fingerprint: Arc::new(|| None),
        clock: Clock::system(),
    }
}

/// The current instant on the boot clock.
pub fn boot_clock_now() -> pawl_lock::Instant {
    Clock::system().now()
}
