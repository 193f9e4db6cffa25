//! Runs a temporary Postgres server for a test.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, geteuid, kill_process};

use crate::support::{ChildGuard, free_port, wait_until};

const POSTGRES_BIN_DIR: &str = "/usr/lib/postgresql/15/bin";

/// A running Postgres server. Dropping it stops the server and deletes its files.
pub(crate) struct PostgresServer {
    process: ChildGuard,
    port: u16,
    _dir: tempfile::TempDir,
}

impl PostgresServer {
    /// Starts a server on a free loopback port.
    pub(crate) async fn start() -> Self {
        Self::start_with(init_cluster(), "").await
    }

    /// Starts a server that accepts only TLS connections. Also returns the path of its self-signed
    /// certificate.
    pub(crate) async fn start_tls() -> (Self, PathBuf) {
        let dir = init_cluster();

        let generated = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let certificate = dir.path().join("server.crt");
        let key = dir.path().join("server.key");
        std::fs::write(&certificate, generated.cert.pem()).unwrap();
        std::fs::write(&key, generated.signing_key.serialize_pem()).unwrap();
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();

        let hba = "hostssl all all 127.0.0.1/32 trust\nhostnossl all all 127.0.0.1/32 reject\n";
        std::fs::write(dir.path().join("data/pg_hba.conf"), hba).unwrap();
        chown_to_postgres(&[&key]);

        let options = format!(
            "-c ssl=on -c ssl_cert_file={} -c ssl_key_file={}",
            certificate.display(),
            key.display()
        );
        (Self::start_with(dir, &options).await, certificate)
    }

    async fn start_with(dir: tempfile::TempDir, options: &str) -> Self {
        let port = free_port();
        let data = dir.path().join("data");
        let options = format!(
            "-D {} -p {port} -c listen_addresses=127.0.0.1 -c unix_socket_directories= -c fsync=off {options}",
            data.display()
        );

        let mut command = postgres_command("postgres");
        command.args(options.split_whitespace());
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let process = ChildGuard(command.spawn().unwrap());

        wait_until("Postgres is ready", async || {
            let mut probe = postgres_command("pg_isready");
            probe.args(format!("-q -h 127.0.0.1 -p {port} -U bank -d postgres").split(' '));
            probe.status().unwrap().success()
        })
        .await;

        Self {
            process,
            port,
            _dir: dir,
        }
    }

    /// Returns the server's URL with the given `sslmode`.
    pub(crate) fn url(&self, sslmode: &str) -> String {
        format!(
            "postgres://bank@127.0.0.1:{}/postgres?sslmode={sslmode}",
            self.port
        )
    }
}

impl Drop for PostgresServer {
    fn drop(&mut self) {
        // SIGINT terminates all sessions and shuts the server down, whereas SIGKILL would leave its
        // child processes running. `setpriv` replaces itself with the server, so the child's
        // process id is the server's.
        let pid = i32::try_from(self.process.0.id())
            .ok()
            .and_then(Pid::from_raw);
        let _ = pid.map(|pid| kill_process(pid, Signal::INT));
        let _ = self.process.0.wait();
    }
}

/// Runs `initdb` in a new temporary directory.
fn init_cluster() -> tempfile::TempDir {
    assert!(
        Path::new(POSTGRES_BIN_DIR).join("initdb").exists(),
        "this test needs Postgres: apt-get install -y --no-install-recommends postgresql"
    );

    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    std::fs::create_dir(&data).unwrap();
    chown_to_postgres(&[dir.path(), &data]);

    let options = format!(
        "-D {} -U bank --auth=trust --no-sync -E UTF8 --locale=C",
        data.display()
    );
    let mut command = postgres_command("initdb");
    let output = command.args(options.split(' ')).output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );

    dir
}

/// Makes the user `postgres` the owner of `paths` if this process is root. The server refuses to
/// run as root, so it accesses its files as that user.
fn chown_to_postgres(paths: &[&Path]) {
    if geteuid().is_root() {
        let status = Command::new("chown").arg("postgres").args(paths).status();
        assert!(status.unwrap().success());
    }
}

/// Builds a command for one of the Postgres programs, which runs as the user `postgres` if this
/// process is root.
fn postgres_command(program: &str) -> Command {
    let path = Path::new(POSTGRES_BIN_DIR).join(program);
    if !geteuid().is_root() {
        return Command::new(path);
    }

    let mut command = Command::new("setpriv");
    command
        .args([
            "--reuid=postgres",
            "--regid=postgres",
            "--clear-groups",
            "--",
        ])
        .arg(path)
        .current_dir("/");
    command
}
