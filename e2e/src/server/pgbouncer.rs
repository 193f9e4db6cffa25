//! Debian's `pgbouncer` in front of a Postgres server.

use std::{
    fs,
    net::{Ipv4Addr, TcpStream},
    thread,
    time::Duration,
};

use tempfile::TempDir;
use tokio::time::Instant;

use super::{
    Process, Program, free_port,
    postgres::{PostgresServer, path, server_user, temp_folder},
};

/// How long the pooler may take to start.
const PATIENCE: Duration = Duration::from_secs(10);

/// A running connection pooler. It is killed on drop.
pub struct PgBouncer {
    port: u16,
    _process: Process,
    _folder: TempDir,
}

impl PgBouncer {
    /// Starts a pooler in front of `server`, with `pool_size` server connections. `pool_mode` is
    /// `session` or `transaction`.
    ///
    /// # Panics
    /// If the package is missing or the pooler fails to start.
    pub fn start(server: &PostgresServer, pool_mode: &str, pool_size: u32) -> Self {
        let port = free_port();
        let folder = temp_folder();

        let settings = folder.path().join("pgbouncer.ini");
        let text = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} dbname=postgres user=postgres\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n\
             auth_type = any\npool_mode = {pool_mode}\ndefault_pool_size = {pool_size}\n\
             max_client_conn = 200\nserver_login_retry = 1\n",
            server.port()
        );
        fs::write(&settings, text).expect("the settings can be written");

        let process = Process::start(
            Program {
                name: "pgbouncer",
                install: "apt-get install pgbouncer",
            },
            [path(&settings)],
            &[],
            server_user().map(|_| "postgres"),
            &folder.path().join("log"),
        );

        let start = Instant::now();
        while TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err() {
            let is_patient = start.elapsed() < PATIENCE && !process.has_ended();
            assert!(is_patient, "pgbouncer does not listen: {}", process.log());
            thread::sleep(Duration::from_millis(20));
        }

        Self {
            port,
            _process: process,
            _folder: folder,
        }
    }

    /// The port on 127.0.0.1 that clients connect to.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The connection URL for clients.
    pub fn url(&self) -> String {
        format!("postgres://127.0.0.1:{}/postgres", self.port)
    }
}
