//! Provides the commands with locks, either from a sidecar that is already running or from one that
//! the command starts itself.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use pawl_client::operation::Lock;
use pawl_client::{Acquire, Client};

use crate::error::{CommandError, usage_error};
use crate::sidecar::{PolicyConfig, SidecarGroup, backend::BackendUrl};
use crate::units::{parse_bool, parse_duration};

mod inspector;

pub use inspector::SidecarInspector;

const DEFAULT_SIDECAR_URL: &str = "http://127.0.0.1:4600";
/// The policy name for a sidecar that this program starts. Every process uses the same name, so
/// that their locks exclude each other.
const DEFAULT_POLICY_NAME: &str = "bank";
/// The default lease ttl for a sidecar that this program starts.
const DEFAULT_TTL: Duration = Duration::from_secs(10);
/// The default lease ttl with Redlock. It is short because a Redlock node counts towards the quorum
/// only after it has been up for longer than the maximum ttl.
const REDLOCK_TTL: Duration = Duration::from_secs(3);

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
}

/// A sidecar client, together with the options that a command acquires its locks with.
#[derive(Debug)]
pub struct LockProvider {
    client: Client,
    /// Reads the state of the same sidecar.
    pub inspector: SidecarInspector,
    owner: String,
    /// The ttl of each lease, unless it is the policy's.
    pub ttl: Option<Duration>,
    wait: Duration,
    /// The sidecar's process, if this program started it.
    own_sidecar: Option<SidecarGroup>,
}

impl LockProvider {
    /// Prepares the acquire of all `keys`, with the command's options.
    pub fn lock(&self, keys: &[String]) -> Acquire<Lock> {
        let lock = self
            .client
            .lock_all(keys)
            .owner(&self.owner)
            .wait(self.wait);
        match self.ttl {
            Some(ttl) => lock.ttl(ttl),
            None => lock,
        }
    }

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
            let message = format!("--policy: `{name}` is not a valid policy name");
            return Err(CommandError::Usage(message));
        }

        let own_sidecar = match self.explicit_address() {
            None if self.use_redis_lock => Some(self.start_sidecar(owner).await?),
            _ => None,
        };

        let url = own_sidecar
            .as_ref()
            .map(|own_sidecar| own_sidecar.urls[0].as_str());
        let url = url.or(self.explicit_address());
        let url = url.unwrap_or(DEFAULT_SIDECAR_URL);
        let inspector = SidecarInspector::new(url, name, self.token_file.clone());
        let inspector = inspector.map_err(usage_error("--sidecar"))?;

        // The commands report an outage at once, and leave the retries to their callers.
        let mut client = Client::builder().retry_for(Duration::ZERO);
        if let Some(path) = &self.token_file {
            client = client.token_file(path);
        }
        let client = client.url(url).policy(name).build();

        Ok(LockProvider {
            client: client.map_err(usage_error("--sidecar"))?,
            inspector,
            owner: owner.to_owned(),
            ttl: self.lock_ttl,
            wait: self.lock_wait,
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
