//! Starts child processes, waits until they are ready, restarts them as a kubelet would, and shuts them down.
//!
//! The kernel kills a child when this process ends for any reason ([`child`]).

use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::clock;
use crate::error::{CommandError, failed};
use crate::http::Client;

pub mod child;
pub mod ports;

/// How long a child may take until it is ready.
const READY_LIMIT: Duration = Duration::from_secs(20);
/// How long a child may take to shut down. A bank waits up to 10 s for its pending requests.
const STOP_LIMIT: Duration = Duration::from_secs(12);
/// The pause before a restart, which avoids a busy loop if a child always ends at once.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// The prefixes of the variables that configure banks and sidecars. Children do not inherit them.
const NOT_INHERITED: [&str; 6] = ["BANK_", "LOCK_", "PAWL_", "USE_", "FENCING", "LOG_FORMAT"];

/// The description of a child.
#[derive(Debug)]
pub struct Program {
    /// Its name in messages.
    pub name: String,
    /// The executable file.
    pub path: PathBuf,
    /// Its subcommand, if it needs one.
    pub command: Option<&'static str>,
    /// Its settings. They are variables, because every user of the machine can read arguments.
    pub variables: Vec<(&'static str, String)>,
    /// The address of its `/readyz`.
    pub probe: SocketAddr,
    /// The file for its stdout and stderr.
    pub log: PathBuf,
}

/// A group of running children. Dropping it starts their shutdown without waiting for it.
#[derive(Debug, Default)]
pub struct Supervisor {
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl Supervisor {
    /// Starts all programs and waits until they are ready. Cancel safe.
    pub async fn start(programs: Vec<Program>) -> Result<Self, CommandError> {
        let children: io::Result<Vec<Child>> = programs.iter().map(Program::spawn).collect();
        let children = children.map_err(failed("a process cannot be started"))?;
        let supervisor = Self::default();
        for (program, mut child) in programs.into_iter().zip(children) {
            if let Err(why) = program.ready(&mut child).await {
                let (name, tail) = (&program.name, program.log_tail());
                let text = format!("{name} did not start: {why}\n{tail}");
                return Err(CommandError::Failed(text));
            }
            let stop = supervisor.stop.clone();
            supervisor.tasks.spawn(program.supervise(child, stop));
        }
        Ok(supervisor)
    }

    /// Shuts all children down concurrently, and waits until they have ended.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Program {
    fn spawn(&self) -> io::Result<Child> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(std::env::current_exe()?);
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if NOT_INHERITED.iter().any(|prefix| text.starts_with(prefix)) {
                command.env_remove(&name);
            }
        }
        command
            .args(["child", "--parent", &std::process::id().to_string(), "--"])
            .arg(&self.path)
            .args(self.command)
            .envs(self.variables.clone())
            // In a group of its own, so that Ctrl-C reaches only this process, which ends its children in order.
            .process_group(0)
            .kill_on_drop(true)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
    }

    /// Waits until `/readyz` succeeds, or returns why it does not.
    async fn ready(&self, child: &mut Child) -> Result<(), String> {
        let client = Client::new(&format!("http://{}", self.probe)).map_err(|e| e.to_string())?;
        let began = clock::now();
        loop {
            let last = match client.get("/readyz", Duration::from_secs(2)).await {
                Ok(answer) if answer.status().is_success() => return Ok(()),
                Ok(answer) => format!("it answers {}", answer.status()),
                Err(error) => error.to_string(),
            };
            if let Ok(Ok(status)) = timeout(Duration::from_millis(10), child.wait()).await {
                return Err(format!("it ended: {status}"));
            }
            if began.elapsed() > READY_LIMIT {
                return Err(format!("it was not ready within {READY_LIMIT:?}: {last}"));
            }
        }
    }

    /// Restarts the child whenever it ends, until `stop`; then shuts it down.
    async fn supervise(self, mut child: Child, stop: CancellationToken) {
        while let Some(Ok(status)) = stop.run_until_cancelled(child.wait()).await {
            let (name, tail) = (&self.name, self.log_tail());
            tracing::warn!("{name} ended ({status}); starting it again\n{tail}");
            let paused = stop.run_until_cancelled(sleep(RESTART_PAUSE)).await;
            match paused.map(|()| self.spawn()) {
                Some(Ok(restarted)) => child = restarted,
                Some(Err(error)) => tracing::error!(%error, "{name} cannot be started again"),
                None => return,
            }
        }
        // A child that was reaped has no id, so the signal cannot reach another process.
        if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            // If the signal fails or the child ignores it, dropping the child kills it.
            let _ = kill_process(pid, Signal::TERM);
            let _ = timeout(STOP_LIMIT, child.wait()).await;
        }
    }

    fn log_tail(&self) -> String {
        let log = fs::read(&self.log).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(6)..].join("\n");
        format!("--- last lines of {} ---\n{tail}", self.log.display())
    }
}
