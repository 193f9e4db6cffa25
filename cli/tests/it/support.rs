//! Helpers that run `pawl`, sidecars and servers in temporary directories.

use std::{
    fs::{self, File},
    os::unix::process::{CommandExt, ExitStatusExt},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    thread,
    time::Duration,
};

use rustix::{
    process::{Pid, Signal, kill_process, kill_process_group},
    time::{ClockId, clock_gettime},
};
use serde_json::Value;
use tempfile::{NamedTempFile, TempDir};

pub(crate) const PAWL_BINARY: &str = env!("CARGO_BIN_EXE_pawl");
pub(crate) const MEMORY_BACKEND: &str = "backend: {memory: {}}";
/// How long to wait for a condition. This is longer than any step takes on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

// The exit codes of `pawl` itself.
pub(crate) const EXIT_USAGE: i32 = 64;
pub(crate) const EXIT_UNAVAILABLE: i32 = 69;
pub(crate) const EXIT_BUSY: i32 = 75;
/// The lock was lost.
pub(crate) const EXIT_LOST: i32 = 76;

/// A script that writes its process id to the file `pid`, and then runs until the file `go` appears
/// or its directory is removed.
pub(crate) const WORK_SCRIPT: &str =
    "echo $$ > pid; while [ -e pid ] && [ ! -e go ]; do sleep 0.02 || :; done";

/// A script that runs [`WORK_SCRIPT`] in a session of its own, and waits until that has started.
/// `setup` comes first, and must not contain single quotes.
pub(crate) fn daemon_script(setup: &str) -> String {
    format!("setsid sh -c '{setup}\n{WORK_SCRIPT}' &\nuntil [ -s pid ]; do sleep 0.02; done")
}

pub(crate) fn now() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().unwrap()
}

/// Polls until `poll` returns a value. Panics with `what` after [`WAIT_TIMEOUT`].
#[track_caller]
pub(crate) fn eventually<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = now() + WAIT_TIMEOUT;
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(now() < deadline, "timed out: {what}");
        thread::sleep(Duration::from_millis(5));
    }
}

#[track_caller]
pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    eventually(what, || condition().then_some(()));
}

/// Returns the state letter of a process as `ps` shows it, or `None` if it has exited.
pub(crate) fn process_state(process: Pid) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{}/stat", process.as_raw_nonzero())).ok()?;
    let (_, after_name) = stat.rsplit_once(") ")?;
    let letter = after_name.chars().next();

    // A zombie (`Z`) or a dead process (`X`) has already exited.
    letter.filter(|letter| !matches!(letter, 'Z' | 'X'))
}

/// Returns the children that were spawned by the main thread of a process.
pub(crate) fn children(process: Pid) -> Vec<Pid> {
    let id = process.as_raw_nonzero();
    let ids = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap_or_default();
    ids.split_whitespace().map(parse_pid).collect()
}

/// Returns the helper process of a wrapper that has the given role, such as `__guard`.
pub(crate) fn find_helper(wrapper: Pid, role: &str) -> Option<Pid> {
    children(wrapper).into_iter().find(|child| {
        let args = fs::read_to_string(format!("/proc/{}/cmdline", child.as_raw_nonzero()));
        args.is_ok_and(|args| args.split('\0').nth(1) == Some(role))
    })
}

pub(crate) fn parse_pid(text: &str) -> Pid {
    Pid::from_raw(text.trim().parse().unwrap()).unwrap()
}

/// A child process whose output is captured. It is killed when this is dropped.
pub(crate) struct TestProcess {
    pub(crate) child: Child,
    output: NamedTempFile,
}

impl TestProcess {
    pub(crate) fn start(command: &mut Command) -> Self {
        let output = NamedTempFile::new().unwrap();
        let file = || File::options().append(true).open(&output).unwrap();

        let child = command
            .stdout(file())
            .stderr(file())
            .spawn()
            .unwrap_or_else(|error| panic!("{command:?}: {error}; run `make needs`"));
        Self { child, output }
    }

    pub(crate) fn id(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(self.id(), signal).unwrap();
    }

    /// Sends a signal to the process group that this process leads.
    pub(crate) fn signal_group(&self, signal: Signal) {
        kill_process_group(self.id(), signal).unwrap();
    }

    /// Returns the guard of this process, which must be a wrapper that runs its command.
    pub(crate) fn guard(&self) -> Pid {
        find_helper(self.id(), "__guard").unwrap()
    }

    pub(crate) fn is_running(&self) -> bool {
        process_state(self.id()).is_some()
    }

    /// Returns everything written to standard output and standard error so far.
    pub(crate) fn output(&self) -> String {
        fs::read_to_string(&self.output).unwrap()
    }

    #[track_caller]
    pub(crate) fn wait_for_output(&self, text: &str) {
        wait_until(text, || self.output().contains(text));
    }

    /// Waits until a server prints `text`. Returns `false` if it exits first, which happens when
    /// its port is in use.
    fn wait_for_startup(&mut self, text: &str) -> bool {
        wait_until(text, || {
            self.output().contains(text) || self.child.try_wait().unwrap().is_some()
        });
        self.output().contains(text)
    }

    #[track_caller]
    pub(crate) fn wait_for_exit(&mut self) -> ExitStatus {
        eventually("the process exits", || self.child.try_wait().unwrap())
    }

    /// Waits for the process to exit, asserts that it exited with `code`, and returns its output.
    #[track_caller]
    pub(crate) fn assert_exit(&mut self, code: i32) -> String {
        let status = self.wait_for_exit();
        assert_eq!(
            (status.code(), status.signal()),
            (Some(code), None),
            "{}",
            self.output()
        );
        self.output()
    }

    /// Waits for the process to exit, and asserts that it exited with `code` and printed `text`.
    #[track_caller]
    pub(crate) fn assert_exit_with(&mut self, code: i32, text: &str) {
        let output = self.assert_exit(code);
        assert!(output.contains(text), "{text} is not in: {output}");
    }
}

impl Drop for TestProcess {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A temporary working directory that contains the policy `p`. Its sidecar listens on the socket
/// `api` in that directory.
pub(crate) struct CliFixture(TempDir);

impl CliFixture {
    /// Creates the fixture, with `spec` as the fields of the policy's spec. No sidecar is started.
    pub(crate) fn new(spec: &str) -> Self {
        let fixture = Self(tempfile::tempdir().unwrap());
        fs::create_dir(fixture.path("policies")).unwrap();

        let policy = format!(
            "{{apiVersion: pawl.dev/v1alpha1, kind: LockPolicy, metadata: {{name: p}}, spec: {{{spec}}}}}"
        );
        fs::write(fixture.path("policies/p.yaml"), format!("---\n{policy}")).unwrap();

        fixture
    }

    /// Creates a fixture with the `memory` backend, and starts its sidecar.
    pub(crate) fn with_sidecar() -> (Self, TestProcess) {
        let fixture = Self::new(MEMORY_BACKEND);
        let sidecar = fixture.start_sidecar(&[]);
        (fixture, sidecar)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Builds a command that runs in this directory, with a clean environment, `pawl` on its
    /// `PATH`, and its own process group.
    pub(crate) fn command(&self, program: impl AsRef<Path>) -> Command {
        // Reset all signal handlers. If the tests run in the background or under `nohup`, the
        // command would otherwise inherit ignored signals.
        let mut command = Command::new("env");
        command.arg("--default-signal").arg(program.as_ref());

        let path = std::env::var("PATH").unwrap();
        let bin_dir = Path::new(PAWL_BINARY).parent().unwrap().display();

        command.env_clear().env("PATH", format!("{bin_dir}:{path}"));
        command.env("PAWL_SOCKET", self.path("api"));
        command
            .current_dir(&self.0)
            .stdin(Stdio::null())
            .process_group(0);
        command
    }

    /// Starts the sidecar, and waits until its backend is ready.
    pub(crate) fn start_sidecar(&self, args: &[&str]) -> TestProcess {
        let sidecar = self.start_listening_sidecar(args);
        sidecar.wait_for_output("the backend is ready");
        sidecar
    }

    /// Starts the sidecar, and only waits until it is listening.
    pub(crate) fn start_listening_sidecar(&self, args: &[&str]) -> TestProcess {
        self.start_sidecar_via(self.command("env"), args)
    }

    /// Starts the sidecar by appending it to the arguments of a launcher such as `env` or
    /// `faketime`, and waits until it is listening.
    pub(crate) fn start_sidecar_via(&self, mut command: Command, args: &[&str]) -> TestProcess {
        let program = Path::new(PAWL_BINARY).with_file_name("pawl-sidecar");
        assert!(program.exists(), "run `cargo build -p pawl-sidecar` first");

        command
            .arg(program)
            .arg("--policies")
            .arg(self.path("policies"))
            .args(args);
        command.args(["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"]);

        let sidecar = TestProcess::start(&mut command);
        sidecar.wait_for_output("lock API listening");
        sidecar
    }

    /// Starts `pawl` with space-separated arguments.
    pub(crate) fn pawl(&self, args: &str) -> TestProcess {
        TestProcess::start(self.command(PAWL_BINARY).args(args.split(' ')))
    }

    /// Starts `pawl run ARGS -c LINE`.
    pub(crate) fn run(&self, args: &str, line: &str) -> TestProcess {
        TestProcess::start(
            self.command(PAWL_BINARY)
                .arg("run")
                .args(args.split(' '))
                .args(["-c", line]),
        )
    }

    /// Starts `pawl run ARGS` with a command that runs `setup` and then [`WORK_SCRIPT`]. Waits
    /// until that script is running, and returns the wrapper and the command's process id.
    pub(crate) fn start_holder(&self, args: &str, setup: &str) -> (TestProcess, Pid) {
        let wrapper = self.run(args, &format!("{setup}\n{WORK_SCRIPT}"));
        (wrapper, parse_pid(&self.wait_for_line("pid")))
    }

    /// Waits until a file ends with a newline, and returns its contents without that newline.
    #[track_caller]
    pub(crate) fn wait_for_line(&self, name: &str) -> String {
        let read = || Some(self.read(name).strip_suffix('\n')?.to_owned());
        eventually(name, read)
    }

    /// Returns the contents of a file, or an empty string if it does not exist.
    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    pub(crate) fn write(&self, name: &str, contents: &str) {
        fs::write(self.path(name), contents).unwrap();
    }

    pub(crate) fn touch(&self, name: &str) {
        self.write(name, "");
    }

    /// Starts a shell script, without `pawl` in front.
    pub(crate) fn shell(&self, script: &str) -> TestProcess {
        TestProcess::start(self.command("sh").args(["-c", script]))
    }

    /// Returns the state of the key `k`, as `pawl who` prints it in JSON.
    pub(crate) fn key_state(&self) -> Value {
        serde_json::from_str(&self.pawl("who k -o json").assert_exit(0)).unwrap()
    }
}

/// Starts etcd. Returns its process and data directory, and the `backend` field of a policy that
/// uses it.
pub(crate) fn start_etcd() -> ((TestProcess, TempDir), String) {
    eventually("etcd finds free ports", || {
        let random_url = || format!("http://127.0.0.1:{}", rand::random_range(10_000..30_000));
        // Prefer a directory in memory, because on a disk each write would wait for other tests'
        // I/O.
        let parent_dir =
            std::env::var_os("PAWL_TEST_MEMORY").map_or_else(std::env::temp_dir, PathBuf::from);
        let client_url = random_url();
        let data_dir = tempfile::tempdir_in(parent_dir).unwrap();

        let mut command = Command::new("etcd");
        command
            .current_dir(&data_dir)
            .args(["--listen-peer-urls", &random_url()]);
        command.args([
            "--listen-client-urls",
            &client_url,
            "--advertise-client-urls",
            &client_url,
        ]);
        let mut etcd = TestProcess::start(&mut command);

        let backend = format!("backend: {{etcd: {{endpoints: ['{client_url}']}}}}");
        etcd.wait_for_startup("ready to serve client requests")
            .then_some(((etcd, data_dir), backend))
    })
}

/// Starts Redis. Returns its process, and the `backend` field of a policy that uses it.
pub(crate) fn start_redis() -> (TestProcess, String) {
    eventually("Redis finds a free port", || {
        let port = rand::random_range(10_000..30_000).to_string();
        let mut command = Command::new("redis-server");
        let mut redis = TestProcess::start(command.args([
            "--bind",
            "127.0.0.1",
            "--save",
            "",
            "--port",
            &port,
        ]));

        let backend = format!("backend: {{redis: {{url: 'redis://127.0.0.1:{port}'}}}}");
        redis
            .wait_for_startup("Ready to accept")
            .then_some((redis, backend))
    })
}
