//! Debian's `pgbouncer` in front of a Postgres server.

use std::{
    fs,
    net::{Ipv4Addr, TcpStream},
    time::Duration,
};

use pawl_fixtures::wait::wait_for;
use tempfile::TempDir;

use super::{
    ChildProcess, ProgramSpec, free_port,
    postgres::{PostgresServer, create_temp_dir, path_str, psql, server_user},
};

/// How long the pooler may take to start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

/// A running connection pooler. It is killed on drop.
pub struct PgBouncer {
    port: u16,
    _process: ChildProcess,
    _dir: TempDir,
}

impl PgBouncer {
    /// Starts a pooler in front of `server`, with `pool_size` server connections. `pool_mode` is
    /// `session` or `transaction`.
    ///
    /// # Panics
    /// If the package is missing or the pooler fails to start.
    pub fn start(server: &PostgresServer, pool_mode: &str, pool_size: u32) -> Self {
        Self::start_through(server.port(), pool_mode, pool_size)
    }

    /// Like [`Self::start`], but reaches the server through a loopback port, such as a proxy's.
    ///
    /// # Panics
    /// See [`Self::start`].
    pub fn start_through(server_port: u16, pool_mode: &str, pool_size: u32) -> Self {
        Self::launch(server_port, pool_mode, pool_size, "any")
    }

    /// Starts a pooler that admits only the user `app` with the password `secret`. `auth_type` is
    /// `md5` or `scram-sha-256`.
    ///
    /// # Panics
    /// See [`Self::start`].
    pub fn start_with_login(server: &PostgresServer, auth_type: &str) -> Self {
        Self::launch(server.port(), "transaction", 2, auth_type)
    }

    fn launch(server_port: u16, pool_mode: &str, pool_size: u32, auth_type: &str) -> Self {
        let port = free_port();
        let dir = create_temp_dir();

        let auth_file = dir.path().join("users.txt");
        fs::write(&auth_file, "\"app\" \"secret\"\n").expect("the users can be written");
        let auth_file = auth_file.display();

        let config_file = dir.path().join("pgbouncer.ini");
        let config = format!(
            "[databases]\npostgres = host=127.0.0.1 port={server_port} dbname=postgres user=postgres\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n\
             auth_type = {auth_type}\nauth_file = {auth_file}\n\
             pool_mode = {pool_mode}\ndefault_pool_size = {pool_size}\n\
             max_client_conn = 500\nserver_login_retry = 1\n"
        );
        fs::write(&config_file, config).expect("the settings can be written");

        let process = ChildProcess::start(
            ProgramSpec {
                name: "pgbouncer",
                install_command: "apt-get install pgbouncer",
            },
            [path_str(&config_file)],
            &[],
            server_user().map(|_| "postgres"),
            &dir.path().join("log"),
        );

        wait_for("pgbouncer to listen")
            .within(STARTUP_TIMEOUT)
            .with_log(&|| process.log())
            .block_until(|| {
                assert!(!process.has_exited(), "pgbouncer exited: {}", process.log());
                TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok()
            });

        Self {
            port,
            _process: process,
            _dir: dir,
        }
    }

    /// The port on 127.0.0.1 that clients connect to.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Runs SQL through the pooler.
    ///
    /// # Panics
    /// If it fails.
    pub fn execute(&self, sql: &str) {
        psql(&self.url(), sql).expect("the SQL succeeds");
    }

    /// The connection URL for clients.
    pub fn url(&self) -> String {
        format!("postgres://127.0.0.1:{}/postgres", self.port)
    }
}
