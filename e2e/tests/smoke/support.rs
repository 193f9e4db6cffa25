//! Starts processes and observes them, with nothing but POSIX.

use std::{
    env, fs,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use pawl_fixtures::{
    programs::require_built,
    sidecar::{TEST_TIMEOUT, TestSidecar},
    wait::wait_for,
};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tempfile::TempDir;

/// Returns whether a process exists, and is no zombie.
pub(crate) fn is_running(pid: Pid) -> bool {
    let pid = pid.as_raw_pid().to_string();
    let output = Command::new("ps")
        .args(["-o", "stat=", "-p", &pid])
        .output();
    let state = String::from_utf8(output.unwrap().stdout).unwrap();
    state.trim().chars().next().is_some_and(|it| it != 'Z')
}

/// The leader of a process group. Dropping it kills that group, unless the leader has exited.
pub(crate) struct Job(Child);

impl Job {
    fn start(command: &mut Command) -> Self {
        let child = command.stdin(Stdio::null()).process_group(0).spawn();
        Self(child.unwrap_or_else(|error| panic!("{command:?}: {error}; install that program")))
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    /// Waits for the exit, and returns the code, or `None` after a signal.
    #[track_caller]
    pub(crate) fn exit_code(&mut self) -> Option<i32> {
        wait_for("the job exits")
            .within(TEST_TIMEOUT)
            .block_until_ok(|| self.0.try_wait().unwrap().ok_or("running"))
            .code()
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(None)) {
            let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
            let _ = self.0.wait();
        }
    }
}

/// A temporary directory with a sidecar, which listens on the socket `api` there.
pub(crate) struct SmokeFixture {
    pub(crate) sidecar: TestSidecar,
    directory: TempDir,
}

impl SmokeFixture {
    pub(crate) fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let sidecar = TestSidecar::start_without_files(|command| {
            command.args(["--backend", "memory"]);
            command.env("PAWL_SOCKET", directory.path().join("api"));
        });

        let fixture = Self { sidecar, directory };
        assert_eq!(fixture.run("pawl run --connect 30s ready true"), Some(0));
        fixture
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Starts one command, given in the shell's syntax.
    pub(crate) fn start(&self, command: &str) -> Job {
        let line = format!("exec {command}");
        Job::start(&mut shell(self.directory.path(), &line))
    }

    /// Runs one command, and returns its exit code.
    #[track_caller]
    pub(crate) fn run(&self, command: &str) -> Option<i32> {
        self.start(command).exit_code()
    }

    /// Waits until a file contains a process id.
    #[track_caller]
    pub(crate) fn read_pid(&self, name: &str) -> Pid {
        let read = || {
            let line = fs::read_to_string(self.path(name)).ok()?;
            Pid::from_raw(line.strip_suffix('\n')?.trim().parse().ok()?)
        };
        wait_for(name)
            .within(TEST_TIMEOUT)
            .block_until_ok(|| read().ok_or("no process id"))
    }
}

/// Builds a shell that finds the programs under test, and the sidecar in `directory`.
fn shell(directory: &Path, line: &str) -> Command {
    let pawl = require_built("pawl");
    let programs = pawl.parent().unwrap();
    let path = format!("{}:{}", programs.display(), env::var("PATH").unwrap());

    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", line]).current_dir(directory).env_clear();
    shell.env("PATH", path).env("TMPDIR", env::temp_dir());
    shell.env("PAWL_SOCKET", directory.join("api"));
    shell
}
