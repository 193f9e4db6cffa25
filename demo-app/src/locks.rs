//! The source of locks for the commands of this program: a running sidecar, or one that the command starts.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::error::{CommandError, usage};
use crate::pawl::{Pawl, Terms};
use crate::sidecar::{Policy, Sidecars, backend::Backend};
use crate::units::{parse_duration, parse_switch};

/// The default address of a sidecar.
const SIDECAR: &str = "http://127.0.0.1:4600";
/// The policy of a sidecar that this program starts. It is the same in every program, so that they exclude each other.
const OWN_POLICY: &str = "bank";
/// The ttl of its leases. It is short, because a Redlock node counts only once it has run for longer than the longest
/// ttl.
const TTL: Duration = Duration::from_secs(10);
const REDLOCK_TTL: Duration = Duration::from_secs(3);

/// How a lease is renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Renew {
    /// The sidecar renews until the release.
    Auto,
    /// The lease is not renewed and expires after its ttl.
    Manual,
}

/// The options for locks.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Locks")]
#[group(skip)]
pub struct Options {
    /// The sidecar's address, http://HOST:PORT or unix:/PATH. Default: port 4600 of this machine
    #[arg(long, env = "PAWL_URL", value_name = "URL")]
    pub sidecar: Option<String>,

    /// Without a sidecar's address: start a sidecar that stores its locks in Redis, and end it with this process
    #[arg(long, env = "USE_REDIS_LOCK", value_parser = parse_switch, num_args = 0..=1, require_equals = true,
          default_value = "false", default_missing_value = "true", value_name = "true|false")]
    pub use_redis_lock: bool,

    /// The Redis of that sidecar; three, five or more, separated by commas, form a Redlock
    #[arg(
        long,
        env = "REDIS_URL",
        default_value = "redis://127.0.0.1:6379",
        hide_env_values = true,
        value_name = "URL[,URL…]"
    )]
    pub redis_url: String,

    /// The program of that sidecar. Default: pawl-sidecar beside this program or on the PATH
    #[arg(long, env = "PAWL_SIDECAR_BIN", value_name = "PATH")]
    pub sidecar_bin: Option<PathBuf>,

    /// The policy of the locks; `-` is the only policy of the sidecar
    #[arg(long, env = "PAWL_POLICY", default_value = "-", value_name = "NAME")]
    pub policy: String,

    /// The file with the bearer token, for a policy that requires one
    #[arg(long, env = "PAWL_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,

    /// The lease's time to live. Default: that of the policy
    #[arg(long, env = "LOCK_TTL", value_parser = parse_duration, value_name = "DURATION")]
    pub lock_ttl: Option<Duration>,

    /// Maximum time that a request waits for its lock
    #[arg(long, env = "LOCK_WAIT", value_parser = parse_duration, default_value = "10s", value_name = "DURATION")]
    pub lock_wait: Duration,

    /// How leases are renewed. Default: as in the policy
    #[arg(long, env = "LOCK_RENEW", value_enum)]
    pub lock_renew: Option<Renew>,
}

/// A connected sidecar.
#[derive(Debug)]
pub struct Locks {
    /// Its client.
    pub pawl: Pawl,
    /// The terms of each lock.
    pub terms: Terms,
    /// Its process, if this program started it.
    child: Option<Sidecars>,
}

impl Locks {
    /// Shuts the sidecar down, if this program started it.
    pub async fn close(&self) {
        if let Some(child) = &self.child {
            child.supervisor.stop().await;
        }
    }
}

impl Options {
    /// The address that the user gave.
    fn named(&self) -> Option<&str> {
        self.sidecar.as_deref().filter(|url| !url.is_empty())
    }

    /// Whether the user requested locks of a sidecar.
    pub fn are_wanted(&self) -> bool {
        self.use_redis_lock || self.named().is_some()
    }

    /// Starts the sidecar if necessary. `owner` is the name that other clients see.
    pub async fn open(&self, owner: &str) -> Result<Locks, CommandError> {
        let name = &self.policy;
        let is_name = |b: u8| b.is_ascii_alphanumeric() || b"-.".contains(&b);
        if name.is_empty() || !name.bytes().all(is_name) {
            let text = format!("--policy: `{name}` is not the name of a policy");
            return Err(CommandError::Usage(text));
        }
        let child = match self.named() {
            None if self.use_redis_lock => Some(self.start(owner).await?),
            _ => None,
        };
        let url = child.as_ref().map(|child| child.urls[0].as_str());
        let pawl = Pawl::new(url.or(self.named()).unwrap_or(SIDECAR), name);
        let pawl = pawl.map_err(usage("--sidecar"))?;
        let pawl = pawl.with_token_file(self.token_file.clone());
        let terms = Terms {
            ttl: self.lock_ttl,
            wait: Some(self.lock_wait),
            owner: Some(owner.to_owned()),
            auto_renew: self.lock_renew.map(|renew| renew == Renew::Auto),
        };
        Ok(Locks { pawl, terms, child })
    }

    async fn start(&self, owner: &str) -> Result<Sidecars, CommandError> {
        let backend = Backend::of_redis(&self.redis_url);
        let is_redlock = backend.kind == "redlock";
        let ttl = if is_redlock { REDLOCK_TTL } else { TTL };
        let policy = Policy {
            name: match self.policy.as_str() {
                "-" => OWN_POLICY,
                name => name,
            },
            namespace: "default",
            backend: &backend,
            ttl,
            max_ttl: self.lock_ttl.unwrap_or(ttl).max(ttl),
            max_wait: self.lock_wait.max(Duration::from_mins(1)),
        };
        let program = self.sidecar_bin.as_deref();
        let child = Sidecars::start(program, &policy, &[owner.to_owned()], None).await?;
        let url = &child.urls[0];
        tracing::info!(
            url,
            ?backend,
            "started a pawl-sidecar; it ends with this process"
        );
        Ok(child)
    }
}
