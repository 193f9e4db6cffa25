//! Starts child processes, waits until they are ready, restarts them as a kubelet would, and shuts
//! them down.
//!
//! The kernel kills the children when this process exits for any reason. See [`child`].

use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::LazyLock;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::clock;
use crate::error::{CommandError, command_error};
use crate::http::HttpClient;

pub mod child;
pub mod ports;

/// How long a child may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a child may take to shut down. A bank waits up to 10 s for its pending requests.
const STOP_TIMEOUT: Duration = Duration::from_secs(12);
/// The delay before a restart. It prevents a busy loop if a child keeps exiting immediately.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// The exit code of a child that refuses its configuration, which comes from the user's options.
const EX_USAGE: i32 = 64;
/// How many lines of a child's log an error message quotes.
const LOG_TAIL_LINES: usize = 6;
/// Prefixes of the environment variables that configure banks and sidecars. Children do not inherit
/// these variables.
const CONFIG_ENV_PREFIXES: [&str; 6] = ["BANK_", "LOCK_", "PAWL_", "USE_", "FENCING", "LOG_FORMAT"];

/// Returns the path that this program had at the first call. Once a rebuild has replaced the file,
/// Linux reports the path with the suffix " (deleted)".
pub fn own_executable() -> Result<&'static Path, CommandError> {
    static PATH: LazyLock<io::Result<PathBuf>> = LazyLock::new(std::env::current_exe);
    PATH.as_deref()
        .map_err(command_error("cannot find the path of this executable"))
}

/// Describes how to start and probe a child process.
#[derive(Debug)]
pub struct ProcessSpec {
    /// The name to use in log and error messages.
    pub name: String,
    /// The path of the executable.
    pub path: PathBuf,
    /// The subcommand, if the executable needs one.
    pub subcommand: Option<&'static str>,
    /// The child's configuration. It is passed in the environment, because any user on the machine
    /// can read command-line arguments.
    pub env: Vec<(&'static str, String)>,
    /// The address on which the child serves `/readyz`.
    pub probe_address: SocketAddr,
    /// The file that receives the child's stdout and stderr.
    pub log_file: PathBuf,
}

/// Supervises a group of child processes. Dropping it starts their shutdown, but does not wait for
/// them to exit.
#[derive(Debug, Default)]
pub struct ProcessSupervisor {
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl ProcessSupervisor {
    /// Starts all programs and waits until they are ready. Cancel safe.
    pub async fn start(programs: Vec<ProcessSpec>) -> Result<Self, CommandError> {
        let children = programs.iter().map(ProcessSpec::spawn);
        let children = children.collect::<Result<Vec<Child>, _>>()?;

        let supervisor = Self::default();
        for (program, mut child) in programs.into_iter().zip(children) {
            if let Err(reason) = program.wait_until_ready(&mut child).await {
                let name = &program.name;
                let tail = program.log_tail();
                let message = format!("{name} did not start: {reason}\n{tail}");
                return Err(match child.try_wait() {
                    Ok(Some(status)) if status.code() == Some(EX_USAGE) => {
                        CommandError::Usage(message)
                    }
                    _ => CommandError::Failed(message),
                });
            }

            let stop = supervisor.stop.clone();
            supervisor.tasks.spawn(program.supervise(child, stop));
        }

        Ok(supervisor)
    }

    /// Shuts down all children concurrently, and waits until they have exited.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

impl Drop for ProcessSupervisor {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl ProcessSpec {
    /// Starts the program through `pawl-demo child`, so that it cannot outlive this process.
    fn spawn(&self) -> Result<Child, CommandError> {
        let error_at =
            |path: &Path| command_error(format!("cannot start {}: {}", self.name, path.display()));

        let (stdout, stderr) = File::options()
            .create(true)
            .append(true)
            .open(&self.log_file)
            .and_then(|log| Ok((log.try_clone()?, log)))
            .map_err(error_at(&self.log_file))?;

        let launcher = own_executable()?;
        let mut command = Command::new(launcher);
        for (name, _) in std::env::vars_os() {
            let name_str = name.to_string_lossy();
            if CONFIG_ENV_PREFIXES
                .iter()
                .any(|prefix| name_str.starts_with(prefix))
            {
                command.env_remove(&name);
            }
        }

        command
            .args(["child", "--parent", &std::process::id().to_string(), "--"])
            .arg(&self.path)
            .args(self.subcommand)
            .envs(self.env.clone())
            // With a separate process group, Ctrl-C reaches only this process, which then stops its
            // children in order.
            .process_group(0)
            .kill_on_drop(true)
            .stdin(Stdio::null())
            .stdout(stdout)
            .stderr(stderr)
            .spawn()
            .map_err(error_at(launcher))
    }

    /// Polls `/readyz` until it succeeds. Fails with the reason if the child exits or the timeout
    /// expires first.
    async fn wait_until_ready(&self, child: &mut Child) -> Result<(), String> {
        let client = HttpClient::new(&format!("http://{}", self.probe_address))
            .map_err(|e| e.to_string())?;
        let started_at = clock::now();

        loop {
            let last_error = match client.get("/readyz", Duration::from_secs(2)).await {
                Ok(response) if response.status().is_success() => return Ok(()),
                Ok(response) => format!("it responded with {}", response.status()),
                Err(error) => error.to_string(),
            };

            // Waiting for an exit doubles as the delay between probes.
            if let Ok(Ok(status)) = timeout(Duration::from_millis(10), child.wait()).await {
                return Err(format!("it exited ({status})"));
            }
            if started_at.elapsed() > READY_TIMEOUT {
                return Err(format!(
                    "it was not ready within {READY_TIMEOUT:?}: {last_error}"
                ));
            }
        }
    }

    /// Restarts the child whenever it exits. Once `stop` is cancelled, shuts the child down.
    async fn supervise(self, mut child: Child, stop: CancellationToken) {
        while let Some(Ok(status)) = stop.run_until_cancelled(child.wait()).await {
            let name = &self.name;
            let tail = self.log_tail();
            tracing::warn!("{name} exited ({status}); restarting it\n{tail}");

            let delay_elapsed = stop.run_until_cancelled(sleep(RESTART_DELAY)).await;
            match delay_elapsed.map(|()| self.spawn()) {
                Some(Ok(restarted)) => child = restarted,
                Some(Err(error)) => tracing::error!(%error, "cannot restart {name}"),
                None => return,
            }
        }

        // A child that has been reaped has no id, so the signal cannot hit a process that reused
        // the id.
        if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            // If the signal fails or the child ignores it, dropping the child kills it.
            let _ = kill_process(pid, Signal::TERM);
            let _ = timeout(STOP_TIMEOUT, child.wait()).await;
        }
    }

    /// Returns the last lines of the child's log, for error messages.
    fn log_tail(&self) -> String {
        let log = fs::read(&self.log_file).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
        format!("--- last lines of {} ---\n{tail}", self.log_file.display())
    }
}
