//! `--private`: a sidecar that serves only the process that has started it.
//!
//! The parent writes the backend's URL to standard input, and keeps that pipe open for as long as
//! it needs the sidecar. The sidecar responds with one line on standard output.
//! `docs/development/private-sidecar.md` describes this interface for the parent's author.

use std::{
    env,
    fs::{self, File, Permissions},
    io::{self, BufRead as _, Read as _, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    process::ExitCode,
    time::Duration,
};

use pawl_kit::{
    config::{ConfigError, EX_USAGE},
    drain::Drain,
};
use serde_json::json;
use tempfile::TempDir;

use crate::{api::ListenAddress, policy::InlinePolicy};

/// The maximum length of the line with the URL. It has room for a JSON key as the password.
const MAX_URL_BYTES: u64 = 64 * 1024;

/// The maximum length of `TMPDIR` that leaves room for the rest of a socket's path. macOS has the
/// lower limit, of 104 bytes (`sun_path` in unix(4)).
const MAX_TEMP_DIR_BYTES: usize = 80;
/// How long the drain waits for the streams of a parent that was killed. The kernel closes the
/// parent's pipe and its sockets in no particular order.
const STREAM_CLOSE_DELAY: Duration = Duration::from_millis(100);

/// Starts a new session, so that the terminal can neither stop this process nor signal it. The
/// parent's command still needs its lock after Ctrl-C or Ctrl-Z.
pub(crate) fn leave_terminal() {
    // This fails only if the parent has already given this process a group of its own.
    let _ = rustix::process::setsid();
}

/// Reads the first line of standard input, without its line break. Blocks until it is complete.
pub(crate) fn read_backend_url() -> io::Result<String> {
    let mut line = String::new();
    io::stdin()
        .lock()
        .take(MAX_URL_BYTES)
        .read_line(&mut line)?;

    // A URL that was cut short may still be valid, and name another server.
    match line.pop() {
        Some('\n') => Ok(line),
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

/// Tells the parent why the sidecar cannot start, and returns the exit code. The parent reports
/// that to the user, who has never heard of this program.
pub(crate) fn announce_error(error: &ConfigError) -> ExitCode {
    // This fails only if the parent is gone.
    let _ = writeln!(io::stdout(), "{}", json!({"error": error.to_string()}));
    ExitCode::from(EX_USAGE)
}

/// The directory of the socket, which only this user can enter. It is removed on drop, so that
/// nothing is left behind even if the parent was killed.
#[derive(Debug)]
pub(crate) struct SocketDirectory(TempDir);

impl SocketDirectory {
    /// Creates a new directory in `TMPDIR`, or in `/tmp` if that is relative, too long or missing.
    pub(crate) fn create() -> io::Result<Self> {
        let mut parent = env::temp_dir();
        if parent.is_relative() || parent.as_os_str().len() > MAX_TEMP_DIR_BYTES || !parent.is_dir()
        {
            parent = "/tmp".into();
        }

        let owner_only = Permissions::from_mode(0o700);
        let directory = tempfile::Builder::new()
            .prefix("pawl-")
            .permissions(owner_only.clone())
            .tempdir_in(parent)?;

        // With a umask such as 177, not even the owner could enter it.
        fs::set_permissions(directory.path(), owner_only)?;
        Ok(Self(directory))
    }

    pub(crate) fn socket_path(&self) -> PathBuf {
        self.0.path().join("pawl.sock")
    }

    /// Tells the parent that the socket accepts connections, and where the locks are stored.
    pub(crate) fn announce(&self, policy: &InlinePolicy) {
        let url = ListenAddress::Unix(self.socket_path());
        let line = json!({
            "version": env!("CARGO_PKG_VERSION"),
            "url": url.to_string(),
            "location": policy.to_string(),
            "hasPassword": policy.has_password_in_url(),
        });

        // This fails only if the parent is gone, and then standard input is closed too.
        let _ = writeln!(io::stdout(), "{line}");
    }
}

/// Starts the drain when the parent writes another byte to standard input, or when every process
/// has closed the other end.
pub(crate) async fn drain_when_parent_is_done(drain: Drain) {
    // A read from standard input cannot be cancelled, but `main` does not wait for this thread.
    let read = tokio::task::spawn_blocking(|| io::stdin().read_exact(&mut [0])).await;

    // After an error, the end could no longer be noticed, so treat any error as the end.
    if matches!(read, Ok(Ok(()))) {
        std::thread::spawn(close_stderr_after_parent);
    } else {
        tokio::time::sleep(STREAM_CLOSE_DELAY).await;
    }

    tracing::info!("the parent process has finished; draining");
    drain.start();
}

/// Lets go of standard error if the parent exits without waiting for the drain, as it does during
/// an outage. Its caller may be reading that pipe to its end.
fn close_stderr_after_parent() -> io::Result<()> {
    io::copy(&mut io::stdin(), &mut io::sink())?;
    let null = File::options().write(true).open("/dev/null")?;
    Ok(rustix::stdio::dup2_stderr(null)?)
}
