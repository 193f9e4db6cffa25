//! Starts a sidecar that serves only this program and its command.
//!
//! `docs/development/private-sidecar.md` describes the interface, and the duties of this side.

use std::{
    cell::{Cell, RefCell},
    env, fs,
    io::{self, BufRead as _, BufReader, PipeWriter, Write as _},
    os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
    process::{self, Child, Command, Stdio},
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;

use super::selection::BACKEND_VARIABLE;
use crate::{
    clock,
    error::{CliError, EXIT_USAGE},
    poll,
};

/// How long a caller in a hurry waits for the sidecar's exit, and how often it checks for that.
const HURRIED_EXIT_TIMEOUT: Duration = Duration::from_millis(200);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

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

/// What the sidecar may change at its server.
#[derive(Clone, Copy)]
pub(super) enum Access {
    /// Whatever locks need.
    Full,
    /// Only the key of a break or a forget.
    Guest,
    ReadOnly,
}

/// The line that the sidecar prints once its socket accepts connections, or if it cannot start.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Announcement {
    error: Option<String>,
    version: String,
    url: String,
    location: String,
    has_password: bool,
}

/// A running private sidecar. Dropping this drains it and waits for its exit, because the keys that
/// it retains would otherwise stay locked for a ttl if this is the first process of a container.
#[derive(Debug)]
pub(crate) struct PrivateSidecar {
    process: RefCell<Child>,
    /// The sidecar drains after a second line on this pipe, or when its last copy is closed.
    input: PipeWriter,
    announcement: Announcement,
    /// A reference to the socket's file, which stays valid if somebody deletes that file.
    pinned_socket: Option<OwnedFd>,
    is_hurried: Cell<bool>,
}

impl PrivateSidecar {
    /// Starts the sidecar with these values of `--set`, and waits up to `timeout` until it listens.
    pub(super) fn start(
        backend: &BackendUrl,
        fields: &[String],
        access: Access,
        timeout: Duration,
    ) -> Result<Self, CliError> {
        if backend.url.contains('\n') {
            let message = "--backend (PAWL_BACKEND): the URL contains a line break; remove it";
            return Err(CliError::Usage(message.into()));
        }

        let (reader, input) = io::pipe()?;
        let spawned = command(backend, fields, access).stdin(reader).spawn();
        let mut process = spawned.map_err(|error| {
            CliError::Unavailable(format!(
                "--backend (PAWL_BACKEND) requires {PROGRAM}, which could not be started: \
                 {error}; install it next to pawl or on the PATH"
            ))
        })?;
        let output = process.stdout.take();
        let mut sidecar = Self {
            process: RefCell::new(process),
            input,
            announcement: Announcement::default(),
            pinned_socket: None,
            is_hurried: Cell::new(false),
        };

        // If this write or the read below fails, the sidecar has exited and printed the reason.
        let _ = writeln!(sidecar.input, "{}", backend.url);
        if let Some(output) = &output
            && !poll::is_readable_within(output.as_fd(), timeout)
        {
            sidecar.process.get_mut().kill()?;
            sidecar.hurry();
            return Err(CliError::Unavailable(format!(
                "{PROGRAM} did not start in time"
            )));
        }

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
        if let Some(error) = sidecar.announcement.error.take() {
            return Err(CliError::Usage(error));
        }
        check_version(&sidecar.announcement.version, env!("CARGO_PKG_VERSION"))?;

        sidecar.pinned_socket = sidecar.socket_path().and_then(pin_socket);
        Ok(sidecar)
    }

    /// Returns an address that works while this process lives, even if a job cleans `TMPDIR`.
    pub(super) fn stable_url(&self) -> String {
        match &self.pinned_socket {
            Some(socket) => format!("unix:{}", proc_path(socket)),
            None => self.url().to_owned(),
        }
    }

    fn socket_path(&self) -> Option<&Path> {
        self.url().strip_prefix("unix:").map(Path::new)
    }

    /// Lets the sidecar finish on its own if its drain takes long, as it does during an outage.
    pub(crate) fn hurry(&self) {
        self.is_hurried.set(true);
    }

    fn wait_for_exit(&mut self) {
        if !self.is_hurried.get() {
            // This fails only if the sidecar has been reaped.
            let _ = self.process.get_mut().wait();
            return;
        }

        let timeout_at = clock::now().saturating_add(HURRIED_EXIT_TIMEOUT);
        while !self.has_exited() && clock::now() < timeout_at {
            thread::sleep(EXIT_POLL_INTERVAL);
        }
    }

    /// Returns the sidecar's address, in the format of `PAWL_URL`.
    pub(super) fn url(&self) -> &str {
        &self.announcement.url
    }

    /// Returns the server and the prefix, without a password.
    pub(super) fn location(&self) -> &str {
        &self.announcement.location
    }

    /// Returns whether the backend's URL contains a password. Only the sidecar parses that URL.
    pub(super) fn has_password(&self) -> bool {
        self.announcement.has_password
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
            self.wait_for_exit();
        }

        // The sidecar removes these itself, unless it was killed.
        if let Some(socket) = self.socket_path() {
            let _ = fs::remove_file(socket);
            let _ = socket.parent().map(fs::remove_dir);
        }
    }
}

/// Fails unless the sidecar is at most one minor version away, because only neighbouring versions
/// are known to work together.
fn check_version(sidecar: &str, own: &str) -> Result<(), CliError> {
    let parse = |version: &str| -> Option<(u32, u32)> {
        let mut numbers = version.split('.').map(str::parse);
        Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
    };

    match parse(sidecar).zip(parse(own)) {
        Some((theirs, ours)) if theirs.0 == ours.0 && theirs.1.abs_diff(ours.1) <= 1 => Ok(()),
        _ => Err(CliError::Unavailable(format!(
            "{} is version `{sidecar}`, which is more than one minor version away from pawl \
             {own}; install both from the same release",
            find_program().display()
        ))),
    }
}

/// Opens the file of a socket, if this system can connect to it through [`proc_path`].
#[cfg(target_os = "linux")]
pub(super) fn pin_socket(path: &Path) -> Option<OwnedFd> {
    use rustix::fs::{Mode, OFlags, open};

    // In the `/proc` of another PID namespace, this process's id would name a stranger.
    let own_directory = fs::read_link("/proc/self").ok()?;
    if own_directory != Path::new(&process::id().to_string()) {
        return None;
    }

    let socket = open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    super::connect_unix(proc_path(&socket).as_ref(), Duration::ZERO).ok()?;
    Some(socket)
}

#[cfg(target_os = "macos")]
pub(super) const fn pin_socket(_path: &Path) -> Option<OwnedFd> {
    None
}

/// Returns the path under which this process and its children find one of its open files.
pub(super) fn proc_path(file: &OwnedFd) -> String {
    format!("/proc/{}/fd/{}", process::id(), file.as_raw_fd())
}

fn command(backend: &BackendUrl, fields: &[String], access: Access) -> Command {
    let mut command = Command::new(find_program());
    command
        .arg("--private")
        .args(backend.is_argument.then_some("--from-argument"))
        .args(match access {
            Access::Full => None,
            Access::Guest => Some("--access=guest"),
            Access::ReadOnly => Some("--access=read-only"),
        })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_neighbouring_minor_versions_are_accepted() {
        for version in ["0.3.9", "0.4.0", "0.5.1-rc.1"] {
            assert!(check_version(version, "0.4.2").is_ok(), "{version}");
        }
        for version in ["0.2.0", "0.6.0", "1.4.2", "0", ""] {
            assert!(check_version(version, "0.4.2").is_err(), "{version}");
        }
    }
}
