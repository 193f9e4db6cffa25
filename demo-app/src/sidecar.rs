//! The sidecars that this program starts: those of the race, and that of a command with `USE_REDIS_LOCK=true`.
//!
//! They read a policy file, as a user would write it. Only the sidecar judges that file, by `pawl-sidecar --check`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use tokio::process::Command;

use crate::error::{CommandError, failed};
use crate::supervisor::{Program, Supervisor, ports::free_address};
use crate::units::format_duration;

pub mod backend;
pub mod folder;

use backend::Backend;
use folder::Folder;

const PROGRAM: &str = "pawl-sidecar";

/// A policy. The sidecar's defaults apply to everything else.
#[derive(Debug)]
pub struct Policy<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its namespace. Policies with the same name and namespace share their locks.
    pub namespace: &'a str,
    /// The place of its locks.
    pub backend: &'a Backend,
    /// The default ttl of leases.
    pub ttl: Duration,
    /// The longest ttl that a caller may request. A Redlock node counts only once it has run for longer than this.
    pub max_ttl: Duration,
    /// The longest wait that a caller may request.
    pub max_wait: Duration,
}

/// Running sidecars that serve one policy.
#[derive(Debug)]
pub struct Sidecars {
    /// `http://HOST:PORT` of each one's API. It stays the same when the sidecar is restarted.
    pub urls: Vec<String>,
    /// Their processes.
    pub supervisor: Supervisor,
    _folder: Folder,
}

impl Sidecars {
    /// Starts a sidecar for each identity, and waits until all are ready. Their backend may still be unavailable.
    /// Without a directory for `logs`, the logs are temporary.
    pub async fn start(
        program: Option<&Path>,
        policy: &Policy<'_>,
        identities: &[String],
        logs: Option<&Path>,
    ) -> Result<Self, CommandError> {
        let path = find(program)?;
        let folder = Folder::new().map_err(failed("no temporary directory"))?;
        let [policies, secrets] = ["policies", "secrets"].map(|name| folder.path().join(name));
        let written = policy.write(&policies, &secrets);
        written.map_err(failed("the policy cannot be written"))?;
        check(&path, &policies, policy.backend.option).await?;

        let logs = logs.unwrap_or(folder.path());
        let (mut urls, mut programs) = (Vec::new(), Vec::new());
        for (number, identity) in (1..).zip(identities) {
            let (listen, admin) = (free_address()?, free_address()?);
            urls.push(format!("http://{listen}"));
            programs.push(Program {
                name: format!("sidecar {number}"),
                path: path.clone(),
                command: None,
                variables: vec![
                    ("PAWL_POLICIES", policies.display().to_string()),
                    ("PAWL_SECRETS", secrets.display().to_string()),
                    ("PAWL_LISTEN", listen.to_string()),
                    ("PAWL_ADMIN", admin.to_string()),
                    ("PAWL_IDENTITY", identity.clone()),
                ],
                probe: admin,
                log: logs.join(format!("sidecar-{number}.log")),
            });
        }
        Ok(Self {
            urls,
            supervisor: Supervisor::start(programs).await?,
            _folder: folder,
        })
    }
}

/// The sidecar's program: the named one, else the one beside this program, else the one on the PATH.
fn find(named: Option<&Path>) -> Result<PathBuf, CommandError> {
    let beside = std::env::current_exe().map(|own| own.with_file_name(PROGRAM));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let on_path = std::env::split_paths(&path).map(|folder| folder.join(PROGRAM));
    let mut usual = beside.into_iter().chain(on_path);
    let found = match named {
        // Absolute, because a bare name would be looked up on the PATH.
        Some(named) => named.canonicalize().ok(),
        None => usual.find(|program| program.is_file()),
    };
    found.ok_or_else(|| {
        let place = named.map(|named| format!("at {}", named.display()));
        let place = place.unwrap_or("beside this program or on the PATH".to_owned());
        CommandError::Usage(format!(
            "there is no pawl-sidecar {place}; build it with `cargo build --release -p pawl-sidecar`, or name it with --sidecar-bin"
        ))
    })
}

/// Lets the sidecar judge the policy, because a running sidecar only logs an invalid one.
async fn check(program: &Path, policies: &Path, option: &str) -> Result<(), CommandError> {
    let mut command = Command::new(program);
    command.arg("--check").arg(policies).env_clear();
    let output = command.kill_on_drop(true).output().await;
    let output = output.map_err(failed(format!("cannot run {}", program.display())))?;
    if output.status.success() {
        return Ok(());
    }
    let verdict = [output.stdout, output.stderr].concat();
    Err(CommandError::Usage(format!(
        "{option}: the sidecar refuses the resulting policy:\n{}",
        String::from_utf8_lossy(&verdict).trim_end()
    )))
}

impl Policy<'_> {
    /// Writes the policy, and its credentials to files that only this user can read.
    fn write(&self, policies: &Path, secrets: &Path) -> io::Result<()> {
        let Backend { kind, spec, .. } = self.backend;
        // Independent Redlock nodes have no common order.
        let order = if *kind == "redlock" { "Any" } else { "Fifo" };
        let document = json!({
            "apiVersion": "pawl.dev/v1alpha1",
            "kind": "LockPolicy",
            "metadata": { "name": self.name, "namespace": self.namespace },
            "spec": {
                "purpose": "Efficiency",
                "backend": { (*kind): spec },
                "lease": { "ttl": format_duration(self.ttl), "maxTtl": format_duration(self.max_ttl), "maxHold": "10m" },
                "acquire": { "maxWait": format_duration(self.max_wait), "order": order },
            },
        });
        let secrets = secrets.join(self.name);
        fs::create_dir_all(policies)?;
        fs::create_dir_all(&secrets)?;
        for (name, value) in &self.backend.secrets {
            let mut private = File::options();
            private.create_new(true).write(true).mode(0o600);
            private.open(secrets.join(name))?.write_all(value)?;
        }
        fs::write(policies.join("policy.json"), format!("{document:#}"))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn credentials_are_in_private_files_and_not_in_the_policy() {
        for text in [
            "redis://ann:hunt%40er2@h:1/2",
            "postgres://ann:hunt%40er2@h/app",
            "redlock:redis://ann:hunt%40er2@h:1,ann:hunt%40er2@i:1,j:1",
            "etcd://ann:hunt%40er2@h,i",
            "zookeeper://ann:hunt%40er2@h,i/x",
        ] {
            let backend = Backend::parse(text).unwrap();
            let second = Duration::from_secs(1);
            let policy = Policy {
                name: "accounts",
                namespace: "race",
                backend: &backend,
                ttl: second,
                max_ttl: second,
                max_wait: second,
            };
            let (policies, secrets) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            policy.write(policies.path(), secrets.path()).unwrap();

            let written = fs::read_to_string(policies.path().join("policy.json")).unwrap();
            assert!(written.contains("credentialsSecretRef"), "{written}");
            let shown = format!("{written} {policy:?}");
            assert!(!shown.contains("er2") && !shown.contains("ann"), "{shown}");
            for (name, value) in [("username", "ann"), ("password", "hunt@er2")] {
                let file = secrets.path().join("accounts").join(name);
                assert_eq!(fs::read_to_string(&file).unwrap(), value, "{text}");
                assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
            }
        }
    }
}
