//! Starts sidecars as child processes, for the race and for commands that run with
//! `USE_REDIS_LOCK=true`.
//!
//! The sidecars read a policy file like one that a user would write. The demo leaves the validation
//! of that file to `pawl-sidecar --check`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use tokio::process::Command;

use crate::error::{CommandError, command_error};
use crate::supervisor::{ProcessSpec, ProcessSupervisor, ports::free_address};
use crate::units::format_duration;

pub mod backend;
pub mod scratch_dir;

use backend::BackendConfig;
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
    pub backend: &'a BackendConfig,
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

        let scratch_dir = ScratchDir::new().map_err(command_error("no temporary directory"))?;
        let policy_dir = scratch_dir.path().join("policies");
        let secrets_dir = scratch_dir.path().join("secrets");
        policy
            .write(&policy_dir, &secrets_dir)
            .map_err(command_error("the policy cannot be written"))?;
        validate_policy(&path, &policy_dir, policy.backend.option).await?;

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
                    ("PAWL_POLICIES", policy_dir.display().to_string()),
                    ("PAWL_SECRETS", secrets_dir.display().to_string()),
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
        let location = location.unwrap_or("beside this program or on the PATH".to_owned());
        CommandError::Usage(format!(
            "there is no pawl-sidecar {location}; build it with `cargo build --release -p pawl-sidecar`, or name it with --sidecar-bin"
        ))
    })
}

/// Validates the policy with `pawl-sidecar --check`. This is needed because a running sidecar only
/// logs an invalid policy. `option` is the command-line option to blame in the error.
async fn validate_policy(
    program: &Path,
    policy_dir: &Path,
    option: &str,
) -> Result<(), CommandError> {
    let mut command = Command::new(program);
    command.arg("--check").arg(policy_dir).env_clear();
    let output = command.kill_on_drop(true).output().await;
    let output = output.map_err(command_error(format!("cannot run {}", program.display())))?;

    if output.status.success() {
        return Ok(());
    }

    let diagnostics = [output.stdout, output.stderr].concat();
    Err(CommandError::Usage(format!(
        "{option}: the sidecar refuses the resulting policy:\n{}",
        String::from_utf8_lossy(&diagnostics).trim_end()
    )))
}

impl PolicyConfig<'_> {
    /// Writes the policy to `policy_dir`, and its credentials to files under `secrets_dir` that
    /// only this user can read.
    fn write(&self, policy_dir: &Path, secrets_dir: &Path) -> io::Result<()> {
        let BackendConfig { kind, spec, .. } = self.backend;
        // Redlock nodes are independent of each other, so they cannot agree on a queue order.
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

        let secrets_dir = secrets_dir.join(self.name);
        fs::create_dir_all(policy_dir)?;
        fs::create_dir_all(&secrets_dir)?;

        for (name, value) in &self.backend.secrets {
            let mut open_options = File::options();
            open_options.create_new(true).write(true).mode(0o600);
            open_options
                .open(secrets_dir.join(name))?
                .write_all(value)?;
        }

        fs::write(policy_dir.join("policy.json"), format!("{document:#}"))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn credentials_are_in_private_files_and_not_in_the_policy() {
        for url in [
            "redis://ann:hunt%40er2@h:1/2",
            "postgres://ann:hunt%40er2@h/app",
            "redlock:redis://ann:hunt%40er2@h:1,ann:hunt%40er2@i:1,j:1",
            "etcd://ann:hunt%40er2@h,i",
            "zookeeper://ann:hunt%40er2@h,i/x",
        ] {
            let backend = BackendConfig::parse(url).unwrap();
            let second = Duration::from_secs(1);
            let policy = PolicyConfig {
                name: "accounts",
                namespace: "race",
                backend: &backend,
                ttl: second,
                max_ttl: second,
                max_wait: second,
            };

            let policy_dir = tempfile::tempdir().unwrap();
            let secrets_dir = tempfile::tempdir().unwrap();
            policy.write(policy_dir.path(), secrets_dir.path()).unwrap();

            let written = fs::read_to_string(policy_dir.path().join("policy.json")).unwrap();
            assert!(written.contains("credentialsSecretRef"), "{written}");
            let visible = format!("{written} {policy:?}");
            assert!(
                !visible.contains("er2") && !visible.contains("ann"),
                "{visible}"
            );

            for (name, value) in [("username", "ann"), ("password", "hunt@er2")] {
                let file = secrets_dir.path().join("accounts").join(name);
                assert_eq!(fs::read_to_string(&file).unwrap(), value, "{url}");
                assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
            }
        }
    }
}
