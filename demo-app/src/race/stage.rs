//! The environment that all rounds share: the sidecars, the store, and the log directory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Options;
use crate::clock::{self, Instant};
use crate::error::{CommandError, failed};
use crate::pawl::{Pawl, Terms};
use crate::sidecar::{Policy, Sidecars, backend::Backend, folder::Folder};

/// The name of the policy that the banks use.
pub(super) const POLICY: &str = "accounts";
/// The default and maximum ttl of the policy's leases.
const TTL: Duration = Duration::from_secs(10);
/// How long a backend may take to grant the first lock. A Redlock node that has just started does
/// not count towards the quorum until [`LEASE_TTL`] has passed.
const FIRST_LOCK_LIMIT: Duration = Duration::from_secs(20);

/// The state that all rounds share.
#[derive(Debug)]
pub(super) struct Stage<'a> {
    pub(super) options: &'a Options,
    /// The backend's kind, such as `memory` or `redis`.
    pub(super) backend: &'static str,
    /// The name of this run. It is used as the policy's namespace, so that separate runs do not
    /// share locks.
    pub(super) name: String,
    pub(super) began: Instant,
    /// One sidecar per replica. With the `memory` backend all replicas share a single sidecar,
    /// because the locks live in its memory.
    pub(super) sidecars: Sidecars,
    /// The path or URL of the banks' store.
    pub(super) store: String,
    pub(super) logs: PathBuf,
    _folder: Folder,
}

impl<'a> Stage<'a> {
    /// Prepares the directories and starts the sidecars.
    pub(super) async fn start(
        options: &'a Options,
        backend: &Backend,
    ) -> Result<Self, CommandError> {
        let started_at = clock::now();
        let name = format!("race-{:x}", clock::wall_ms());

        let log_dir = options.out.join("logs");
        remove_logs(&log_dir);
        std::fs::create_dir_all(&log_dir).map_err(failed(log_dir.display()))?;

        let scratch_dir = Folder::new().map_err(failed("no temporary directory"))?;
        let sqlite_path = scratch_dir.path().join("bank.db").display().to_string();

        let policy = Policy {
            name: POLICY,
            namespace: &name,
            backend,
            ttl: TTL,
            max_ttl: TTL,
            max_wait: Duration::from_mins(2),
        };
        let sidecar_count = match backend.kind {
            "memory" => 1,
            _ => options.replicas,
        };
        let identities: Vec<String> = (1..=sidecar_count).map(|n| format!("{name}-{n}")).collect();
        let executable = options.sidecar_bin.as_deref();
        let sidecars = Sidecars::start(executable, &policy, &identities, Some(&log_dir)).await?;

        Ok(Self {
            options,
            backend: backend.kind,
            name,
            began: started_at,
            sidecars,
            store: options.store.clone().unwrap_or(sqlite_path),
            logs: log_dir,
            _folder: scratch_dir,
        })
    }

    /// Prints a progress line to stderr, prefixed with the time since the start.
    pub(super) fn say(&self, text: &str) {
        eprintln!("{:>6.1}s  {text}", self.began.elapsed().as_secs_f64());
    }

    /// Waits until every sidecar has granted a lock.
    pub(super) async fn wait_for_the_backend(&self) -> Result<(), CommandError> {
        let acquire_options = Terms {
            wait: Some(Duration::from_secs(1)),
            ..Terms::default()
        };
        let started_at = clock::now();
        let mut has_printed_notice = false;

        for (index, url) in self.sidecars.urls.iter().enumerate() {
            let pawl = Pawl::new(url, POLICY).map_err(failed("the sidecar's address"))?;
            let key = format!("probe/{index}");
            let probe = async || {
                pawl.release(&pawl.acquire(&[&key], &acquire_options).await?)
                    .await
            };

            while let Err(error) = probe().await {
                if error.retry_after().is_none() || started_at.elapsed() > FIRST_LOCK_LIMIT {
                    return Err(error).map_err(failed("the backend cannot be used"));
                }
                if !std::mem::replace(&mut has_printed_notice, true) {
                    let timeout = FIRST_LOCK_LIMIT;
                    self.say(&format!(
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
