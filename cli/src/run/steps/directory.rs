//! The directory that `PAWL_LEASE` names. Only its owner can enter it, so its path is no secret.

use std::{
    env,
    fs::{self, File, Permissions},
    io::{self, ErrorKind},
    os::{
        fd::OwnedFd,
        unix::{
            fs::{MetadataExt as _, PermissionsExt as _},
            net::UnixListener,
        },
    },
    path::{Path, PathBuf},
};

use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use crate::{
    error::CliError,
    run::channel::Channel,
    sidecar::{RESPONSE_TIMEOUT, connect_unix, variable},
};

const VARIABLE: &str = "PAWL_LEASE";
const NAME_PREFIX: &str = "pawl-lease-";

/// The holder's socket.
const SOCKET_FILE: &str = "socket";
/// The lease's entry for `PAWL_HELD`.
const ENTRY_FILE: &str = "held";
/// The [`Outcome`] as JSON, once the lease has ended.
const OUTCOME_FILE: &str = "outcome";
/// An empty file that tells the running steps to stop.
const STOP_FILE: &str = "stop";

/// The maximum length of `TMPDIR` that leaves room for the rest of the socket's path, on macOS too.
const MAX_TEMP_DIR_BYTES: usize = 75;

/// Whether the lease lasted until its release, or else the message that says why not.
pub(super) type Outcome = Result<(), String>;

#[derive(Clone, Serialize, Deserialize)]
pub(in crate::run) struct LeaseDirectory(PathBuf);

impl LeaseDirectory {
    /// Creates the directory and the holder's socket. It is in `TMPDIR`, or in `/tmp` if that is
    /// relative, too long, missing or not UTF-8.
    pub(super) fn create(entry: &str) -> io::Result<(Self, UnixListener)> {
        let parent = Some(env::temp_dir()).filter(|parent| {
            let fits = parent
                .to_str()
                .is_some_and(|text| text.len() <= MAX_TEMP_DIR_BYTES);
            fits && parent.is_absolute() && parent.is_dir()
        });

        let owner_only = Permissions::from_mode(0o700);
        let directory = tempfile::Builder::new()
            .prefix(NAME_PREFIX)
            .permissions(owner_only.clone())
            .tempdir_in(parent.unwrap_or_else(|| "/tmp".into()))?;
        // With a umask such as 177, not even the owner could enter it.
        fs::set_permissions(directory.path(), owner_only)?;

        fs::write(directory.path().join(ENTRY_FILE), entry)?;
        let listener = UnixListener::bind(directory.path().join(SOCKET_FILE))?;
        listener.set_nonblocking(true)?;
        Ok((Self(directory.keep()), listener))
    }

    pub(in crate::run) fn from_env() -> Result<Self, CliError> {
        let problem = match variable(VARIABLE).map(PathBuf::from) {
            Some(path) if has_lease_name(&path) => return Ok(Self(path)),
            Some(_) => "does not name a lease",
            None => "is empty or not exported",
        };
        Err(CliError::Usage(format!(
            "{VARIABLE} {problem}; set it to the output of `pawl acquire`, and export it"
        )))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    /// Connects to the holder. Returns `None` if it has exited.
    pub(super) fn connect(&self) -> Result<Option<Channel>, CliError> {
        let socket = connect_unix(&self.0.join(SOCKET_FILE), RESPONSE_TIMEOUT);

        // Anybody can create a directory in the place of one that was removed, so the check comes
        // after the connection.
        self.check_owner()?;
        match socket {
            Ok(socket) => Ok(Some(OwnedFd::from(socket).into())),
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::NotFound | ErrorKind::ConnectionRefused
                ) =>
            {
                Ok(None)
            }
            Err(error) => Err(CliError::Unavailable(format!(
                "cannot connect to the process that holds the lease in {VARIABLE}: {error}"
            ))),
        }
    }

    fn check_owner(&self) -> Result<(), CliError> {
        let path = self.0.display();
        match self.0.symlink_metadata() {
            Ok(metadata) if metadata.uid() == geteuid().as_raw() => Ok(()),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Err(CliError::LeaseEnded(format!(
                    "there is no lease at {path}: it was already released, its directory was \
                 removed, or it was acquired on another host or in another container"
                )))
            }
            _ => Err(CliError::Usage(format!(
                "the lease at {path} belongs to another user; run all steps as the user of \
                 `pawl acquire`"
            ))),
        }
    }

    /// Returns whether the holder's socket is gone, so that nobody could release the lease.
    pub(super) fn is_removed(&self) -> bool {
        matches!(self.0.join(SOCKET_FILE).try_exists(), Ok(false))
    }

    /// Returns the lease's entry for `PAWL_HELD`. The lease may have ended.
    pub(in crate::run) fn entry(&self) -> Option<String> {
        self.read(ENTRY_FILE).ok().flatten()
    }

    pub(super) fn request_stop(&self) -> io::Result<()> {
        match File::create_new(self.0.join(STOP_FILE)) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
            _ => Ok(()),
        }
    }

    pub(in crate::run) fn is_stop_requested(&self) -> bool {
        let file = self.0.join(STOP_FILE).symlink_metadata();
        file.is_ok_and(|file| file.uid() == geteuid().as_raw())
    }

    /// Returns whether the holder has seen the end of all steps. One that was killed has not.
    pub(super) fn has_outcome(&self) -> bool {
        self.0.join(OUTCOME_FILE).exists()
    }

    pub(super) fn write_outcome(&self, outcome: &Outcome) -> io::Result<()> {
        fs::write(self.0.join(OUTCOME_FILE), serde_json::to_vec(outcome)?)
    }

    /// Fails unless the holder, which has exited, has kept the lease until its release.
    pub(super) fn check_outcome(&self) -> Result<(), CliError> {
        let outcome = self
            .read(OUTCOME_FILE)?
            .and_then(|text| serde_json::from_str(&text).ok());
        let outcome: Outcome = outcome.unwrap_or_else(|| {
            Err(
                "lost the lock: the process that held it was killed, or its files were removed"
                    .into(),
            )
        });
        outcome.map_err(CliError::LeaseEnded)
    }

    /// Reads a file, if it exists.
    fn read(&self, name: &str) -> Result<Option<String>, CliError> {
        self.check_owner()?;
        Ok(fs::read_to_string(self.0.join(name)).ok())
    }

    /// Removes the directory, unless it has files that are not Pawl's.
    pub(super) fn remove(&self) {
        // What cannot be removed does no harm.
        for name in [SOCKET_FILE, ENTRY_FILE, OUTCOME_FILE, STOP_FILE] {
            let _ = fs::remove_file(self.0.join(name));
        }
        let _ = fs::remove_dir(&self.0);
    }
}

fn has_lease_name(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str());
    let suffix = name.and_then(|name| name.strip_prefix(NAME_PREFIX));
    suffix.is_some_and(|suffix| suffix.bytes().all(|byte| byte.is_ascii_alphanumeric()))
}
