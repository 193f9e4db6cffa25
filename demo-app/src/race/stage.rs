//! The environment of all rounds: the sidecars, the store, and the directory for the logs of the children.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Options;
use crate::clock::{self, Instant};
use crate::error::{CommandError, failed};
use crate::pawl::{Pawl, Terms};
use crate::sidecar::{Policy, Sidecars, backend::Backend, folder::Folder};

/// The policy of the banks.
pub(super) const POLICY: &str = "accounts";
/// The ttl of its leases.
const TTL: Duration = Duration::from_secs(10);
/// How long a backend may take to grant the first lock. Redlock nodes that were just started do not count for [`TTL`].
const FIRST_LOCK_LIMIT: Duration = Duration::from_secs(20);

/// The state that all rounds share.
#[derive(Debug)]
pub(super) struct Stage<'a> {
    pub(super) options: &'a Options,
    /// The kind of the backend.
    pub(super) backend: &'static str,
    /// The name of this run. It is the namespace of the policy, so that runs do not share locks.
    pub(super) name: String,
    pub(super) began: Instant,
    /// One sidecar for each replica; with the backend `memory` one for all, because the locks are in its memory.
    pub(super) sidecars: Sidecars,
    /// The banks' store.
    pub(super) store: String,
    pub(super) logs: PathBuf,
    _folder: Folder,
}

impl<'a> Stage<'a> {
    /// Starts the sidecars.
    pub(super) async fn start(
        options: &'a Options,
        backend: &Backend,
    ) -> Result<Self, CommandError> {
        let began = clock::now();
        let name = format!("race-{:x}", clock::wall_ms());
        let logs = options.out.join("logs");
        remove_logs(&logs);
        std::fs::create_dir_all(&logs).map_err(failed(logs.display()))?;
        let folder = Folder::new().map_err(failed("no temporary directory"))?;
        let file = folder.path().join("bank.db").display().to_string();
        let policy = Policy {
            name: POLICY,
            namespace: &name,
            backend,
            ttl: TTL,
            max_ttl: TTL,
            max_wait: Duration::from_mins(2),
        };
        let count = match backend.kind {
            "memory" => 1,
            _ => options.replicas,
        };
        let identities: Vec<String> = (1..=count).map(|n| format!("{name}-{n}")).collect();
        let program = options.sidecar_bin.as_deref();
        let sidecars = Sidecars::start(program, &policy, &identities, Some(&logs)).await?;
        Ok(Self {
            options,
            backend: backend.kind,
            name,
            began,
            sidecars,
            store: options.store.clone().unwrap_or(file),
            logs,
            _folder: folder,
        })
    }

    /// Prints a line of progress on stderr.
    pub(super) fn say(&self, text: &str) {
        eprintln!("{:>6.1}s  {text}", self.began.elapsed().as_secs_f64());
    }

    /// Waits until every sidecar has granted a lock.
    pub(super) async fn wait_for_the_backend(&self) -> Result<(), CommandError> {
        let terms = Terms {
            wait: Some(Duration::from_secs(1)),
            ..Terms::default()
        };
        let (began, mut has_waited) = (clock::now(), false);
        for (index, url) in self.sidecars.urls.iter().enumerate() {
            let pawl = Pawl::new(url, POLICY).map_err(failed("the sidecar's address"))?;
            let key = format!("probe/{index}");
            let probe = async || pawl.release(&pawl.acquire(&[&key], &terms).await?).await;
            while let Err(error) = probe().await {
                if error.retry_after().is_none() || began.elapsed() > FIRST_LOCK_LIMIT {
                    return Err(error).map_err(failed("the backend cannot be used"));
                }
                if !std::mem::replace(&mut has_waited, true) {
                    let limit = FIRST_LOCK_LIMIT;
                    self.say(&format!("waiting up to {limit:?} for the backend: {error}"));
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
        Ok(())
    }
}

/// Removes the logs of an earlier run and no other files. Logs that cannot be removed are appended to.
fn remove_logs(logs: &Path) {
    for entry in logs.read_dir().into_iter().flatten().flatten() {
        if entry.path().extension() == Some("log".as_ref()) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}
