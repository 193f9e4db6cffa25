//! The environment that all rounds share: the sidecars, the store, and the log directory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pawl_client::{Client, Error as LockError};

use super::RaceOptions;
use crate::clock::{self, BootInstant};
use crate::error::{CommandError, command_error};
use crate::output::print_stderr;
use crate::sidecar::{PolicyConfig, SidecarGroup, backend::BackendUrl, scratch_dir::ScratchDir};

/// The name of the policy that the banks use.
pub(super) const POLICY_NAME: &str = "accounts";
/// The default and maximum ttl of the policy's leases.
const LEASE_TTL: Duration = Duration::from_secs(10);
/// How long a backend may take to grant the first lock. A Redlock node that has just started does
/// not count towards the quorum until [`LEASE_TTL`] has passed.
const FIRST_LOCK_TIMEOUT: Duration = Duration::from_secs(20);

/// The state that all rounds share.
#[derive(Debug)]
pub(super) struct RaceEnvironment<'a> {
    pub(super) options: &'a RaceOptions,
    /// The backend's kind, such as `memory` or `redis`.
    pub(super) backend: &'static str,
    /// The name of this run. It is used as the policy's namespace, so that separate runs do not
    /// share locks.
    pub(super) name: String,
    pub(super) started_at: BootInstant,
    /// One sidecar per replica. With the `memory` backend all replicas share a single sidecar,
    /// because the locks live in its memory.
    pub(super) sidecars: SidecarGroup,
    pub(super) log_dir: PathBuf,
    scratch_dir: ScratchDir,
}

impl<'a> RaceEnvironment<'a> {
    /// Prepares the directories and starts the sidecars.
    pub(super) async fn start(
        options: &'a RaceOptions,
        backend: &BackendUrl,
    ) -> Result<Self, CommandError> {
        let started_at = clock::now();
        let name = format!("race-{:x}", clock::wall_ms());

        let log_dir = options.out.join("logs");
        remove_logs(&log_dir);
        std::fs::create_dir_all(&log_dir).map_err(command_error(log_dir.display()))?;

        let scratch_dir =
            ScratchDir::new().map_err(command_error("cannot create a temporary directory"))?;

        let policy = PolicyConfig {
            name: POLICY_NAME,
            namespace: &name,
            backend,
            ttl: LEASE_TTL,
            max_ttl: LEASE_TTL,
            max_wait: Duration::from_mins(2),
        };
        let sidecar_count = match backend.kind() {
            "memory" => 1,
            _ => options.replicas,
        };
        let identities: Vec<String> = (1..=sidecar_count).map(|n| format!("{name}-{n}")).collect();
        let executable = options.sidecar_bin.as_deref();
        let sidecars =
            SidecarGroup::start(executable, &policy, &identities, Some(&log_dir)).await?;

        Ok(Self {
            options,
            backend: backend.kind(),
            name,
            started_at,
            sidecars,
            log_dir,
            scratch_dir,
        })
    }

    /// Returns `--store`, or else the path of a temporary SQLite file with this name.
    pub(super) fn store(&self, file_name: &str) -> String {
        let path = self.scratch_dir.path().join(file_name);
        let temporary = path.display().to_string();
        self.options.store.clone().unwrap_or(temporary)
    }

    /// Prints a progress line to stderr, prefixed with the time since the start.
    pub(super) fn print_progress(&self, text: &str) {
        print_stderr(format_args!(
            "{:>6.1}s  {text}",
            self.started_at.elapsed().as_secs_f64()
        ));
    }

    /// Waits until every sidecar has granted a lock.
    pub(super) async fn wait_for_backend(&self) -> Result<(), CommandError> {
        let started_at = clock::now();
        let mut has_printed_notice = false;

        for (index, url) in self.sidecars.urls.iter().enumerate() {
            let client = Client::builder().url(url).policy(POLICY_NAME);
            let client = client.retry_for(Duration::ZERO).build();
            let client = client.map_err(command_error("invalid sidecar address"))?;
            let probe = async || -> Result<(), LockError> {
                let lock = client.lock(format!("probe/{index}"));
                Ok(lock.wait(Duration::from_secs(1)).await?.release().await?)
            };

            while let Err(error) = probe().await {
                let is_permanent = matches!(error, LockError::Invalid { .. });
                if is_permanent || started_at.elapsed() > FIRST_LOCK_TIMEOUT {
                    return Err(error).map_err(command_error("cannot use the backend"));
                }
                if !std::mem::replace(&mut has_printed_notice, true) {
                    let timeout = FIRST_LOCK_TIMEOUT;
                    self.print_progress(&format!(
                        "waiting up to {timeout:?} for the backend: {error}"
                    ));
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }

        Ok(())
    }
}

/// Removes the `.log` files of an earlier run. If one cannot be removed, this run appends to it.
fn remove_logs(log_dir: &Path) {
    for entry in log_dir.read_dir().into_iter().flatten().flatten() {
        if entry.path().extension() == Some("log".as_ref()) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}
