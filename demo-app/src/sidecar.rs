//! Starts sidecars as child processes, for the race and for commands that run with
//! `USE_REDIS_LOCK=true`.
//!
//! The sidecars get their policy from `PAWL_BACKEND` and `PAWL_SET`, and exit if it is invalid.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::{CommandError, command_error};
use crate::supervisor::{ProcessSpec, ProcessSupervisor, ports::free_address};
use crate::units::format_duration;

pub mod backend;
pub mod scratch_dir;

use backend::BackendUrl;
use scratch_dir::ScratchDir;

const SIDECAR_EXECUTABLE: &str = "pawl-sidecar";

/// The policy settings that the demo chooses. The sidecar's defaults apply to everything else.
#[derive(Debug)]
pub struct PolicyConfig<'a> {
    /// The name that clients use in request paths.
    pub name: &'a str,
    /// The policy's namespace. Policies with the same name and namespace share their locks.
    pub namespace: &'a str,
    /// Where the locks are stored.
    pub backend: &'a BackendUrl,
    /// The ttl of a lease whose caller does not request one.
    pub ttl: Duration,
    /// The maximum ttl that a caller may request. A Redlock node counts towards the quorum only
    /// after it has been up for longer than this.
    pub max_ttl: Duration,
    /// The maximum wait that a caller may request.
    pub max_wait: Duration,
}

/// A group of running sidecars that serve the same policy.
#[derive(Debug)]
pub struct SidecarGroup {
    /// The API address of each sidecar, as `http://HOST:PORT`. It does not change when a sidecar is
    /// restarted.
    pub urls: Vec<String>,
    /// The supervisor of the sidecar processes.
    pub supervisor: ProcessSupervisor,
    _scratch_dir: ScratchDir,
}

impl SidecarGroup {
    /// Starts one sidecar for each identity, and waits until all are ready. Their backend may still
    /// be unavailable at that point.
    ///
    /// If `log_dir` is `None`, the logs are written to a temporary directory.
    pub async fn start(
        executable: Option<&Path>,
        policy: &PolicyConfig<'_>,
        identities: &[String],
        log_dir: Option<&Path>,
    ) -> Result<Self, CommandError> {
        let path = find_executable(executable)?;

        let scratch_dir =
            ScratchDir::new().map_err(command_error("cannot create a temporary directory"))?;
        let log_dir = log_dir.unwrap_or(scratch_dir.path());
        let mut urls = Vec::new();
        let mut programs = Vec::new();
        for (number, identity) in (1..).zip(identities) {
            let listen = free_address()?;
            let admin = free_address()?;
            urls.push(format!("http://{listen}"));
            programs.push(ProcessSpec {
                name: format!("sidecar {number}"),
                path: path.clone(),
                subcommand: None,
                env: vec![
                    ("PAWL_BACKEND", policy.backend.expose().to_owned()),
                    ("PAWL_SET", policy.assignments()),
                    ("PAWL_LISTEN", listen.to_string()),
                    ("PAWL_ADMIN", admin.to_string()),
                    ("PAWL_IDENTITY", identity.clone()),
                ],
                probe_address: admin,
                log_file: log_dir.join(format!("sidecar-{number}.log")),
            });
        }

        Ok(Self {
            urls,
            supervisor: ProcessSupervisor::start(programs).await?,
            _scratch_dir: scratch_dir,
        })
    }
}

/// Locates the sidecar executable. Without an `explicit` path, it searches next to this program and
/// then on the PATH.
fn find_executable(explicit: Option<&Path>) -> Result<PathBuf, CommandError> {
    let sibling = std::env::current_exe().map(|current| current.with_file_name(SIDECAR_EXECUTABLE));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let on_path = std::env::split_paths(&path).map(|dir| dir.join(SIDECAR_EXECUTABLE));
    let mut candidates = sibling.into_iter().chain(on_path);

    let found = match explicit {
        // Make the path absolute, because a bare file name would be looked up on the PATH.
        Some(explicit) => explicit.canonicalize().ok(),
        None => candidates.find(|program| program.is_file()),
    };

    found.ok_or_else(|| {
        let location = explicit.map(|explicit| format!("at {}", explicit.display()));
        let location = location.unwrap_or("next to this program or on the PATH".to_owned());
        CommandError::Usage(format!(
            "cannot find pawl-sidecar {location}; build it with `cargo build --release -p \
             pawl-sidecar`, or set its path with --sidecar-bin"
        ))
    })
}

impl PolicyConfig<'_> {
    /// Returns the policy's fields as the value of `PAWL_SET`.
    fn assignments(&self) -> String {
        [
            format!("metadata.name={}", self.name),
            format!("metadata.namespace={}", self.namespace),
            format!("lease.ttl={}", format_duration(self.ttl)),
            format!("lease.maxTtl={}", format_duration(self.max_ttl)),
            "lease.maxHold=10m".to_owned(),
            format!("acquire.maxWait={}", format_duration(self.max_wait)),
        ]
        .join("\n")
    }
}
