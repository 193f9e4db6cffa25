//! Provides the commands with locks, either from a sidecar that is already running or from one that
//! the command starts itself.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::error::{CommandError, usage_error};
use crate::pawl::{AcquireOptions, PawlClient};
use crate::sidecar::{PolicyConfig, SidecarGroup, backend::BackendUrl};
use crate::units::{parse_bool, parse_duration};

const DEFAULT_SIDECAR_URL: &str = "http://127.0.0.1:4600";
/// The policy name for a sidecar that this program starts. Every process uses the same name, so
/// that their locks exclude each other.
const DEFAULT_POLICY_NAME: &str = "bank";
/// The default lease ttl for a sidecar that this program starts.
const DEFAULT_TTL: Duration = Duration::from_secs(10);
/// The default lease ttl with Redlock. It is short because a Redlock node counts towards the quorum
/// only after it has been up for longer than the maximum ttl.
const REDLOCK_TTL: Duration = Duration::from_secs(3);

/// How a lease is renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RenewMode {
    /// The sidecar renews the lease until it is released.
    Auto,
    /// The lease is not renewed and expires after its ttl.
    Manual,
}

/// The options that select a sidecar and configure its locks.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Locks")]
#[group(skip)]
pub struct LockOptions {
    /// The sidecar's address, http://HOST:PORT or unix:/PATH. Default: port 4600 on this machine
    #[arg(long, env = "PAWL_URL", value_name = "URL")]
    pub sidecar: Option<String>,

    /// If no sidecar address is given, start a sidecar that stores its locks in Redis and exits
    /// with this process
    #[arg(long, env = "USE_REDIS_LOCK", value_parser = parse_bool, num_args = 0..=1, require_equals = true,
          default_value = "false", default_missing_value = "true", value_name = "true|false")]
    pub use_redis_lock: bool,

    /// The Redis server for --use-redis-lock. Three, five or more comma-separated URLs select
    /// Redlock
    #[arg(
        long,
        env = "REDIS_URL",
        default_value = "redis://127.0.0.1:6379",
        hide_env_values = true,
        value_name = "URL[,URL…]"
    )]
    pub redis_url: String,

    /// The sidecar executable for --use-redis-lock. Default: pawl-sidecar next to this program or
    /// on the PATH
    #[arg(long, env = "PAWL_SIDECAR_BIN", value_name = "PATH")]
    pub sidecar_bin: Option<PathBuf>,

    /// The lock policy to use; `-` selects the sidecar's only policy
    #[arg(long, env = "PAWL_POLICY", default_value = "-", value_name = "NAME")]
    pub policy: String,

    /// The file that contains the bearer token, if the policy requires one
    #[arg(long, env = "PAWL_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,

    /// The lease's time to live. Default: the policy's ttl
    #[arg(long, env = "LOCK_TTL", value_parser = parse_duration, value_name = "DURATION")]
    pub lock_ttl: Option<Duration>,

    /// Maximum time that a request waits for its lock
    #[arg(long, env = "LOCK_WAIT", value_parser = parse_duration, default_value = "10s", value_name = "DURATION")]
    pub lock_wait: Duration,

    /// How leases are renewed. Default: the policy's setting
    #[arg(long, env = "LOCK_RENEW", value_enum)]
    pub lock_renew: Option<RenewMode>,
}

/// A sidecar client, together with the options that a command acquires its locks with.
#[derive(Debug)]
pub struct LockProvider {
    /// The client for the selected policy.
    pub client: PawlClient,
    /// The options to send with each acquire.
    pub acquire_options: AcquireOptions,
    /// The sidecar's process, if this program started it.
    own_sidecar: Option<SidecarGroup>,
}

impl LockProvider {
    /// Shuts the sidecar down, if this program started it.
    pub async fn close(&self) {
        if let Some(child) = &self.own_sidecar {
            child.supervisor.stop().await;
        }
    }
}

impl LockOptions {
    /// Returns the sidecar address that the user specified. An empty string counts as unset.
    fn explicit_address(&self) -> Option<&str> {
        self.sidecar.as_deref().filter(|url| !url.is_empty())
    }

    /// Returns whether the user either specified a sidecar or requested that one be started.
    pub fn is_configured(&self) -> bool {
        self.use_redis_lock || self.explicit_address().is_some()
    }

    /// Creates the client, after starting a sidecar if necessary. `owner` is the display name that
    /// other clients see.
    pub async fn open(&self, owner: &str) -> Result<LockProvider, CommandError> {
        let name = &self.policy;
        let is_name_byte = |b: u8| b.is_ascii_alphanumeric() || b"-.".contains(&b);
        if name.is_empty() || !name.bytes().all(is_name_byte) {
            let message = format!("--policy: `{name}` is not the name of a policy");
            return Err(CommandError::Usage(message));
        }

        let own_sidecar = match self.explicit_address() {
            None if self.use_redis_lock => Some(self.start_sidecar(owner).await?),
            _ => None,
        };

        let url = own_sidecar
            .as_ref()
            .map(|own_sidecar| own_sidecar.urls[0].as_str());
        let client = PawlClient::new(
            url.or(self.explicit_address())
                .unwrap_or(DEFAULT_SIDECAR_URL),
            name,
        );
        let client = client.map_err(usage_error("--sidecar"))?;
        let client = client.with_token_file(self.token_file.clone());

        let acquire_options = AcquireOptions {
            ttl: self.lock_ttl,
            wait: Some(self.lock_wait),
            owner: Some(owner.to_owned()),
            auto_renew: self.lock_renew.map(|renew| renew == RenewMode::Auto),
        };

        Ok(LockProvider {
            client,
            acquire_options,
            own_sidecar,
        })
    }

    /// Starts a sidecar that stores its locks at `REDIS_URL`.
    async fn start_sidecar(&self, owner: &str) -> Result<SidecarGroup, CommandError> {
        let backend = BackendUrl::from_redis_url(&self.redis_url);
        let is_redlock = backend.kind() == "redlock";
        let ttl = if is_redlock { REDLOCK_TTL } else { DEFAULT_TTL };
        let policy = PolicyConfig {
            name: match self.policy.as_str() {
                "-" => DEFAULT_POLICY_NAME,
                name => name,
            },
            namespace: "default",
            backend: &backend,
            ttl,
            max_ttl: self.lock_ttl.unwrap_or(ttl).max(ttl),
            max_wait: self.lock_wait.max(Duration::from_mins(1)),
        };

        let program = self.sidecar_bin.as_deref();
        let sidecar = SidecarGroup::start(program, &policy, &[owner.to_owned()], None).await?;

        let url = &sidecar.urls[0];
        tracing::info!(
            url,
            ?backend,
            "started a pawl-sidecar that exits with this process"
        );

        Ok(sidecar)
    }
}
