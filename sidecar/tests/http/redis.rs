//! A Redis server, for the tests in which several sidecars share their locks or need a password.

use std::process::{Child, Command, Stdio};

use crate::sidecar::{TEST_TIMEOUT, spawn_line_reader};

/// The start of the password, which no output of a sidecar may contain.
pub(crate) const PASSWORD_START: &str = "hunter";

/// A URL with the server's password, percent-encoded. Its host is replaced by [`TestRedis::flags`].
pub(crate) const URL_WITH_PASSWORD: &str = "redis://:hunter%2F2@cache";

/// A server that requires a password. It is killed when this value is dropped.
pub(crate) struct TestRedis {
    process: Child,
    dir: tempfile::TempDir,
}

impl TestRedis {
    /// Starts the server on a Unix socket, so that it needs no free port.
    pub(crate) fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut process = Command::new("redis-server")
            .args(["--port", "0", "--unixsocket", "redis.sock", "--save", ""])
            .args(["--requirepass", "hunter/2"])
            .current_dir(dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .expect("redis-server is missing: apt-get install redis-server");

        let log = spawn_line_reader(process.stdout.take().unwrap());
        let server = Self { process, dir };
        let next_line = || log.recv_timeout(TEST_TIMEOUT).unwrap().to_lowercase();
        while !next_line().contains("ready to accept connections") {}
        server
    }

    /// Returns the server's URL, as a policy has it.
    pub(crate) fn url(&self) -> String {
        format!("unix://{}/redis.sock", self.dir.path().display())
    }

    /// Returns the flags that point a sidecar with [`URL_WITH_PASSWORD`] at this server.
    pub(crate) fn flags(&self) -> [String; 2] {
        [
            "--set".to_owned(),
            format!("backend.redis.url={}", self.url()),
        ]
    }
}

impl Drop for TestRedis {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
