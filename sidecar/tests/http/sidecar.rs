//! The harness: a sidecar process that listens on free ports and serves the test's policies.

use std::{
    io::{BufRead, BufReader},
    net::SocketAddr,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::mpsc,
    time::Duration,
};

use serde_json::Value;

use crate::raw::{HttpResponse, RawConnection};

/// The timeout for anything that a test waits for. It is generous, so that tests pass on a busy
/// machine.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The `spec` of the policy that most tests use.
pub(crate) const DEFAULT_POLICY: &str = "\
backend: {memory: {}}
acquire: {maxWait: 1m}
lease: {ttl: 10s, maxTtl: 5m}
keys: {allow: ['**']}
";

/// The flags with which the system chooses the sidecar's ports.
pub(crate) const FREE_PORTS: [&str; 4] = ["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"];

/// A running sidecar, which is killed when this value is dropped.
pub(crate) struct TestSidecar {
    pub(crate) process: Child,
    /// The address of the lock API.
    pub(crate) address: SocketAddr,
    /// The address of the admin server.
    pub(crate) admin: SocketAddr,
    log: mpsc::Receiver<String>,
    /// Contains the `policies` directory, and any socket or token file.
    pub(crate) temp_dir: tempfile::TempDir,
}

impl Drop for TestSidecar {
    fn drop(&mut self) {
        // This fails only if the process has already exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl TestSidecar {
    /// Starts a sidecar with one policy, `p`, whose spec is [`DEFAULT_POLICY`].
    pub(crate) fn start() -> Self {
        Self::start_with(&[("p", DEFAULT_POLICY)], |_| ())
    }

    /// Starts a sidecar with the given `(name, spec)` policies, and waits until their backends are
    /// ready.
    ///
    /// `configure` may modify the command before it is spawned. It can find the policy directory
    /// with [`policy_dir_argument`].
    pub(crate) fn start_with(
        policies: &[(&str, &str)],
        configure: impl FnOnce(&mut Command),
    ) -> Self {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = temp_dir.path().join("policies");
        std::fs::create_dir(&directory).unwrap();
        for (name, spec) in policies {
            let spec = spec.replace('\n', "\n  ");
            let document = format!(
                "apiVersion: pawl.dev/v1alpha1\nkind: LockPolicy\nmetadata: {{name: {name}}}\nspec:\n  {spec}"
            );
            std::fs::write(directory.join(format!("{name}.yaml")), document).unwrap();
        }

        let mut command = sidecar_command();
        command.arg("--policies").arg(&directory);
        command.args(FREE_PORTS);
        configure(&mut command);

        let sidecar = Self::spawn(command, temp_dir);
        for _ in policies {
            sidecar.wait_for_log("the backend is ready");
        }
        sidecar
    }

    /// Starts a sidecar without policy files, and waits until it listens. `configure` adds the
    /// flags that define its policy.
    pub(crate) fn start_without_files(configure: impl FnOnce(&mut Command)) -> Self {
        let mut command = sidecar_command();
        command.args(FREE_PORTS);
        configure(&mut command);
        Self::spawn(command, tempfile::tempdir().unwrap())
    }

    fn spawn(mut command: Command, temp_dir: tempfile::TempDir) -> Self {
        let mut process = command.stderr(Stdio::piped()).spawn().unwrap();
        let log = spawn_line_reader(process.stderr.take().unwrap());
        let mut sidecar = Self {
            process,
            address: SocketAddr::from(([0; 4], 0)),
            admin: SocketAddr::from(([0; 4], 0)),
            log,
            temp_dir,
        };

        // The sidecar chooses its own ports, and reports them in its log.
        let api_line = sidecar.wait_for_log("lock API listening address=http://127");
        sidecar.address = parse_address(api_line.split("http://").nth(1));
        let admin_line = sidecar.wait_for_log("admin server listening");
        sidecar.admin = parse_address(admin_line.split("address=").nth(1));

        sidecar
    }

    /// Waits for a log line that contains `text`, and returns it. Earlier lines are discarded.
    pub(crate) fn wait_for_log(&self, text: &str) -> String {
        loop {
            let line = self
                .log
                .recv_timeout(TEST_TIMEOUT)
                .unwrap_or_else(|_| panic!("{text} was not logged"));
            if line.contains(text) {
                return line;
            }
        }
    }

    /// Kills the process, and returns the log lines that have not been read yet.
    pub(crate) fn kill_and_read_log(&mut self) -> Vec<String> {
        self.process.kill().unwrap();
        self.log.iter().collect()
    }

    /// Opens a new connection to the lock API.
    pub(crate) fn connect(&self) -> RawConnection {
        RawConnection::connect(self.address)
    }

    /// Sends one request on a new connection, and returns the response.
    pub(crate) fn call(&self, method: &str, path: &str, body: &str) -> HttpResponse {
        self.connect().call(method, path, body)
    }

    /// Acquires a lease and returns the grant. `path` is relative to `/v1/locks/`. Panics if the
    /// acquire fails.
    pub(crate) fn acquire(&self, path: &str, body: &str) -> Value {
        let response = self.call("POST", &format!("/v1/locks/{path}"), body);
        assert_eq!(response.status, 200, "{response:?}");
        response.json()
    }

    /// Returns the number of callers that are waiting for any key of the policy.
    pub(crate) fn waiter_count(&self, policy: &str) -> u64 {
        let list = self.call("GET", &format!("/v1/locks/{policy}"), "").json();
        list["waiters"].as_u64().unwrap()
    }

    /// Polls `condition` until it is true. Panics after [`TEST_TIMEOUT`].
    pub(crate) fn eventually(&self, description: &str, condition: impl Fn(&Self) -> bool) {
        let clock = pawl_kit::clock::Clock::system();
        let start = clock.now();

        while !condition(self) {
            let waited = clock.now().saturating_since(start);
            assert!(
                waited < TEST_TIMEOUT,
                "timed out after {waited:?}: {description}"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Sends the process a signal, given by a name such as `TERM`.
    pub(crate) fn signal(&self, name: &str) {
        let pid = self.process.id().to_string();
        let status = Command::new("kill").args(["-s", name, &pid]).status();
        assert!(status.unwrap().success());
    }

    /// Returns the path of the Unix socket, for tests that pass it to `--socket`.
    pub(crate) fn socket_path(&self) -> PathBuf {
        self.temp_dir.path().join("pawl.sock")
    }
}

/// Returns a command that runs the sidecar without arguments, and without the test's environment.
pub(crate) fn sidecar_command() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pawl-sidecar"));
    command.env_clear().env("PAWL_IDENTITY", "tester");
    command
}

/// Returns the policy directory of a command that [`TestSidecar::start_with`] has prepared.
pub(crate) fn policy_dir_argument(command: &Command) -> PathBuf {
    // The arguments start with `--policies DIRECTORY`.
    PathBuf::from(command.get_args().nth(1).unwrap())
}

fn parse_address(text: Option<&str>) -> SocketAddr {
    text.unwrap().trim().parse().unwrap()
}

/// Reads `log` on a background thread, and forwards its lines to the returned channel.
pub(crate) fn spawn_line_reader(
    log: impl std::io::Read + Send + 'static,
) -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        for line in BufReader::new(log).lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    receiver
}
