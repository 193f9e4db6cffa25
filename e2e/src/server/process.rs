//! Child processes that never outlive the test process.

use std::{
    ffi::{OsStr, OsString},
    fs::File,
    io,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        OnceLock,
        mpsc::{self, Sender},
    },
    thread,
    time::Duration,
};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};

use crate::programs::find;

/// A program that a test runs, with a hint on how to install it.
#[derive(Clone, Copy, Debug)]
pub struct ProgramSpec {
    /// The program's path, or a name that [`find`] resolves.
    pub name: &'static str,
    /// The command to suggest if the program is missing.
    pub install_command: &'static str,
}

/// A child process that is killed on drop.
///
/// If the test process exits without dropping this value, the kernel kills the child
/// (`PR_SET_PDEATHSIG`).
#[derive(Debug)]
pub struct ChildProcess {
    child: Mutex<Child>,
    pid: Pid,
    log: PathBuf,
}

/// A command to spawn, and the channel that receives the result.
type SpawnRequest = (Command, Sender<io::Result<Child>>);

impl ChildProcess {
    /// Starts a program and appends its stdout and stderr to `log`.
    ///
    /// If `user` is set, the program runs as that user. Some programs refuse to run as root.
    ///
    /// # Panics
    /// If the program cannot be started. If it is missing, the message says how to install it.
    pub fn start(
        program: ProgramSpec,
        arguments: impl IntoIterator<Item = impl AsRef<OsStr>>,
        environment: &[(&str, OsString)],
        user: Option<&str>,
        log: &Path,
    ) -> Self {
        let path = find(program.name)
            .unwrap_or_else(|| panic!("{} is missing: {}", program.name, program.install_command));
        let stdout = File::options()
            .create(true)
            .append(true)
            .open(log)
            .expect("the log can be written");
        let stderr = stdout.try_clone().expect("a file can be opened twice");

        let mut command = command_for(&path, user);
        command
            .args(arguments)
            .envs(environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(stdout)
            .stderr(stderr);

        let child = spawn(command)
            .unwrap_or_else(|error| panic!("{} failed to start: {error}", program.name));
        let pid = i32::try_from(child.id())
            .ok()
            .and_then(Pid::from_raw)
            .expect("a child has an id");

        Self {
            child: Mutex::new(child),
            pid,
            log: log.to_owned(),
        }
    }

    /// The child's process id.
    pub fn id(&self) -> i32 {
        self.pid.as_raw_nonzero().get()
    }

    /// Sends a signal to the process. Does nothing if it has exited.
    ///
    /// For SIGSTOP, this waits up to about a second for all threads to stop. On a busy machine, the
    /// other threads keep running until the one that received the signal is scheduled.
    pub fn signal(&self, signal: Signal) {
        // The id cannot be reused until `kill` or `has_exited` has reaped the child.
        let _ = kill_process(self.pid, signal);

        if signal == Signal::STOP {
            // A thread that is blocked on disk I/O takes longer to stop.
            for _ in 0..1_000 {
                if !self.is_running() {
                    break;
                }
                thread::sleep(Duration::from_millis(1));
            }
        }
    }

    /// Returns whether any thread is neither stopped nor dead (proc(5), the third field of `stat`).
    fn is_running(&self) -> bool {
        let tasks = std::fs::read_dir(format!("/proc/{}/task", self.id()));
        tasks.into_iter().flatten().flatten().any(|task| {
            let stat = std::fs::read_to_string(task.path().join("stat")).unwrap_or_default();
            let state = stat
                .rsplit(") ")
                .next()
                .and_then(|rest| rest.chars().next());
            !matches!(state, None | Some('T' | 't' | 'X' | 'Z'))
        })
    }

    /// Kills the process (SIGKILL) and waits for it to exit.
    pub fn kill(&self) {
        let mut child = self.child.lock();
        let _ = child.kill();
        let _ = child.wait();
    }

    /// Returns whether the process has exited.
    pub fn has_exited(&self) -> bool {
        let mut child = self.child.lock();
        !matches!(child.try_wait(), Ok(None))
    }

    /// Returns everything that the process has written to its log so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Builds the command that runs `program` as `user`, and lets the kernel kill it with its parent.
fn command_for(program: &Path, user: Option<&str>) -> Command {
    // Only the smoke test runs on another system, which can do neither.
    if !cfg!(target_os = "linux") {
        return Command::new(program);
    }

    let mut command = Command::new("setpriv");
    if let Some(user) = user {
        command.args(["--reuid", user, "--regid", user, "--init-groups"]);
    }
    command.args(["--pdeathsig", "KILL", "--"]).arg(program);
    command
}

/// Spawns the command from a thread that lives as long as this process.
///
/// The kernel sends the parent-death signal when the *thread* that spawned the child exits, and a
/// test's thread exits when that test finishes.
fn spawn(command: Command) -> io::Result<Child> {
    static SPAWNER: OnceLock<Mutex<Sender<SpawnRequest>>> = OnceLock::new();

    let spawner = SPAWNER.get_or_init(|| {
        let (sender, requests) = mpsc::channel::<SpawnRequest>();
        thread::spawn(move || {
            for (mut command, reply) in requests {
                let _ = reply.send(command.spawn());
            }
        });
        Mutex::new(sender)
    });

    let (reply, child) = mpsc::channel();
    let spawner_gone = || io::Error::other("the thread that starts processes is gone");
    spawner
        .lock()
        .send((command, reply))
        .map_err(|_| spawner_gone())?;
    child.recv().map_err(|_| spawner_gone())?
}
