//! `--private`: a sidecar that serves only the process that has started it.
//!
//! The parent writes the backend's URL to standard input, and keeps that pipe open for as long as
//! it needs the sidecar. The sidecar responds with one line on standard output.
//! `docs/development/private-sidecar.md` describes this interface for the parent's author.

use std::{
    fs::Permissions,
    io::{self, BufRead as _, Read as _, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
};

use pawl_kit::drain::Drain;
use serde_json::json;
use tempfile::TempDir;

use crate::{api::ListenAddress, policy::InlinePolicy};

/// The maximum length of the line with the URL. It has room for a JSON key as the password.
const MAX_URL_BYTES: u64 = 64 * 1024;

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

/// The directory of the socket, which only this user can enter. It is removed on drop, so that
/// nothing is left behind even if the parent was killed.
#[derive(Debug)]
pub(crate) struct SocketDirectory(TempDir);

impl SocketDirectory {
    /// Creates a new directory in `TMPDIR`.
    pub(crate) fn create() -> io::Result<Self> {
        tempfile::Builder::new()
            .prefix("pawl-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()
            .map(Self)
    }

    pub(crate) fn socket_path(&self) -> PathBuf {
        self.0.path().join("pawl.sock")
    }

    /// Tells the parent that the socket accepts connections, and where the locks are stored.
    pub(crate) fn announce(&self, policy: &InlinePolicy) {
        let url = ListenAddress::Unix(self.socket_path());
        let line = json!({"url": url.to_string(), "location": policy.to_string()});

        // This fails only if the parent is gone, and then standard input is closed too.
        let _ = writeln!(io::stdout(), "{line}");
    }
}

/// Starts the drain once every process has closed the other end of standard input.
pub(crate) async fn drain_when_input_closes(drain: Drain) {
    // A read from standard input cannot be cancelled, but `main` does not wait for this thread.
    let read_to_end = || io::copy(&mut io::stdin().lock(), &mut io::sink());
    // After an error, the end could no longer be noticed, so treat the error as the end.
    drop(tokio::task::spawn_blocking(read_to_end).await);

    tracing::info!("standard input was closed; draining");
    drain.start();
}
