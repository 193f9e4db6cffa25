//! Starts a sidecar that serves only this program and its command.
//!
//! `docs/development/private-sidecar.md` describes the interface, and the duties of this side.

use std::{
    cell::RefCell,
    env, fs,
    io::{self, BufRead as _, BufReader, PipeWriter, Write as _},
    os::fd::{AsFd as _, BorrowedFd},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;

use crate::error::{CliError, EXIT_USAGE};

/// The variable with the backend's URL, which may contain a password. No child inherits it.
pub(crate) const BACKEND_VARIABLE: &str = "PAWL_BACKEND";

const PROGRAM: &str = "pawl-sidecar";
const LOG_LEVEL_VARIABLE: &str = "PAWL_LOG_LEVEL";
/// The variables that are meant for another sidecar, such as that of an enclosing run.
const FOREIGN_VARIABLES: [&str; 9] = [
    "PAWL_ADMIN",
    "PAWL_CHECK",
    "PAWL_CHECK_BACKENDS",
    "PAWL_COPY_CLI",
    "PAWL_DEV",
    "PAWL_LISTEN",
    "PAWL_POLICIES",
    "PAWL_TOKEN_FILE",
    "PAWL_UNTRUSTED_POLICIES",
];

/// The URL of a backend, and where it came from.
pub(super) struct BackendUrl {
    pub(super) url: String,
    pub(super) is_argument: bool,
}

/// The line that the sidecar prints once its socket accepts connections.
#[derive(Debug, Default, Deserialize)]
struct Announcement {
    url: String,
    location: String,
}

/// A running private sidecar. Dropping this drains it and waits for its exit, because the keys that
/// it retains would otherwise stay locked for a ttl if this is the first process of a container.
#[derive(Debug)]
pub(crate) struct PrivateSidecar {
    process: RefCell<Child>,
    /// The sidecar drains after a second line on this pipe, or when its last copy is closed.
    input: PipeWriter,
    announcement: Announcement,
}

impl PrivateSidecar {
    /// Starts the sidecar with these values of `--set`, and waits until it listens.
    pub(super) fn start(backend: &BackendUrl, fields: &[String]) -> Result<Self, CliError> {
        if backend.url.contains('\n') {
            let message = "--backend (PAWL_BACKEND): the URL contains a line break; remove it";
            return Err(CliError::Usage(message.into()));
        }

        let (reader, input) = io::pipe()?;
        let spawned = command(backend, fields).stdin(reader).spawn();
        let mut process = spawned.map_err(|error| {
            CliError::Unavailable(format!(
                "--backend (PAWL_BACKEND) needs the program {PROGRAM}, which cannot be run: \
                 {error}; install it next to pawl or on the PATH"
            ))
        })?;
        let output = process.stdout.take();
        let mut sidecar = Self {
            process: RefCell::new(process),
            input,
            announcement: Announcement::default(),
        };

        // If either step fails, the sidecar has exited, and has printed the reason.
        let _ = writeln!(sidecar.input, "{}", backend.url);
        let line = output.and_then(|output| BufReader::new(output).lines().next()?.ok());
        let Some(line) = line else {
            let status = sidecar.process.get_mut().wait()?;
            let message = format!("{PROGRAM} did not start ({status})");
            return Err(match status.code() {
                Some(code) if code == i32::from(EXIT_USAGE) => CliError::Usage(message),
                _ => CliError::Unavailable(message),
            });
        };

        sidecar.announcement = serde_json::from_str(&line).map_err(io::Error::from)?;
        Ok(sidecar)
    }

    /// Returns the sidecar's address, in the format of `PAWL_URL`.
    pub(super) fn url(&self) -> &str {
        &self.announcement.url
    }

    /// Returns the server and the prefix, without a password.
    pub(crate) fn location(&self) -> &str {
        &self.announcement.location
    }

    /// Returns the pipe that keeps the sidecar alive for as long as any process has it.
    pub(crate) fn keepalive(&self) -> BorrowedFd<'_> {
        self.input.as_fd()
    }

    pub(crate) fn has_exited(&self) -> bool {
        // An error means that `pawl run` has reaped it along with its other children.
        !matches!(self.process.borrow_mut().try_wait(), Ok(None))
    }
}

impl Drop for PrivateSidecar {
    fn drop(&mut self) {
        // Closing the pipe would not be enough if a stray process has a copy of it.
        if !self.has_exited() {
            let process = self.process.get_mut();
            // These calls fail only if the sidecar has just exited.
            let _ = writeln!(self.input);
            let _ = kill_process(Pid::from_child(process), Signal::CONT);
            let _ = process.wait();
        }

        // The sidecar removes these itself, unless it was killed.
        if let Some(socket) = self.url().strip_prefix("unix:").map(Path::new) {
            let _ = fs::remove_file(socket);
            let _ = socket.parent().map(fs::remove_dir);
        }
    }
}

fn command(backend: &BackendUrl, fields: &[String]) -> Command {
    let mut command = Command::new(find_program());
    command
        .arg("--private")
        .args(backend.is_argument.then_some("--from-argument"))
        .args(fields.iter().map(|field| format!("--set={field}")))
        .stdout(Stdio::piped());

    for name in FOREIGN_VARIABLES.into_iter().chain([BACKEND_VARIABLE]) {
        command.env_remove(name);
    }
    // `pawl` itself reports what goes wrong, and cron mails every line of output.
    if env::var_os(LOG_LEVEL_VARIABLE).is_none_or(|level| level.is_empty()) {
        command.env(LOG_LEVEL_VARIABLE, "error");
    }
    command
}

/// Prefers the sidecar that was installed with this program to one on the `PATH`.
fn find_program() -> PathBuf {
    let sibling = env::current_exe().map(|own| own.with_file_name(PROGRAM));
    sibling
        .ok()
        .filter(|path| path.is_file())
        .unwrap_or_else(|| PROGRAM.into())
}
