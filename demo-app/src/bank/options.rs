//! The options of `pawl-demo bank`. All but `--port` can also be set with an environment variable.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::mode::LockMode;
use crate::error::CommandError;
use crate::units::{parse_bool, parse_duration};
use crate::{locks, store};

pub(super) const DEFAULT_SCHEMA: &str = "pawl_demo";

/// The value of an option that is either `on` or `off`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OnOff {
    /// Enabled.
    On,
    /// Disabled.
    Off,
}

/// Runs a bank: POST /api/deduct reads a balance, waits, and writes.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
EXAMPLES
  pawl-demo bank --port 3000                                 # no lock: loses money under load
  USE_REDIS_LOCK=true pawl-demo bank --port 3000             # with a lock: starts its own pawl-sidecar on REDIS_URL
  PAWL_URL=http://127.0.0.1:4600 pawl-demo bank --port 3000  # with a lock: uses a running sidecar
  pawl-demo bank --store postgres://bank@db/bank             # password in PGPASSWORD

  curl -X POST localhost:3000/api/balance/init -d '{\"amount\":1000}'
  curl -X POST localhost:3000/api/payment -d '{\"amount\":100}'
  curl localhost:3000/api/balance

Banks started in the same directory share a database. Open the address in a browser to see replicas, balances and lost
updates live. docs/demos.md has ten demos to try.")]
pub struct BankOptions {
    /// The address to listen on; port 0 selects a free port
    #[arg(
        long,
        env = "BANK_LISTEN",
        default_value = "127.0.0.1:8080",
        value_name = "IP:PORT"
    )]
    pub listen: SocketAddr,

    /// Shorthand for --listen 127.0.0.1:PORT
    #[arg(long, value_name = "PORT")]
    pub port: Option<u16>,

    /// Where the accounts are stored: a SQLite file that replicas on this machine may share, or
    /// postgres://USER@HOST/DATABASE
    #[arg(
        long,
        env = "BANK_STORE",
        default_value = "bank.db",
        hide_env_values = true,
        value_name = "PATH|URL"
    )]
    pub store: String,

    /// Postgres: the schema of the tables, created if it is missing
    #[arg(
        long,
        env = "BANK_SCHEMA",
        default_value = DEFAULT_SCHEMA,
        value_name = "NAME"
    )]
    pub schema: String,

    /// Postgres: trust the certificates in this file instead of the system's
    #[arg(long, env = "BANK_STORE_CA", value_name = "FILE")]
    pub store_ca: Option<PathBuf>,

    /// Postgres: how long to wait at startup for a server that is not available yet
    #[arg(long, env = "STORE_CONNECT_TIMEOUT", value_parser = parse_duration, default_value = "0s", value_name = "DURATION")]
    pub store_connect_timeout: Duration,

    /// How concurrent deductions are isolated. Default: `sidecar` with PAWL_URL or
    /// USE_REDIS_LOCK=true, else `none`
    #[arg(long, env = "LOCK_MODE", value_enum)]
    pub lock_mode: Option<LockMode>,

    /// Whether a write carries a fencing token, and is refused if the store has seen a higher one.
    /// The token comes from the lock, or from the store in the `none` lock mode. Default: on in the
    /// `sidecar` lock mode, otherwise off
    #[arg(long, env = "FENCING", value_enum)]
    pub fencing: Option<OnOff>,

    /// An alternative way to set --fencing on or off
    #[arg(long, env = "USE_FENCED_TOKENS", value_parser = parse_bool, num_args = 0..=1, require_equals = true,
          default_missing_value = "true", value_name = "true|false")]
    pub use_fenced_tokens: Option<bool>,

    /// Where locks come from in the `sidecar` lock mode
    #[command(flatten)]
    pub locks: locks::LockOptions,

    /// Think time: the pause between reading the balance and writing it. The longer it is, the more
    /// requests overlap
    #[arg(long, env = "THINK_TIME", value_parser = parse_duration, default_value = "20ms", value_name = "DURATION")]
    pub think: Duration,

    /// This replica's name. Default: the host name and the port
    #[arg(long, env = "BANK_NAME", value_name = "NAME")]
    pub name: Option<String>,

    /// This replica's URL on the live page. Default: the address that it listens on
    #[arg(long, env = "BANK_ADVERTISE", value_name = "URL")]
    pub advertise: Option<String>,
}

impl BankOptions {
    /// Returns the address to listen on. `--port` takes precedence over `--listen`.
    pub(super) fn listen_address(&self) -> SocketAddr {
        let loopback = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        self.port.map_or(self.listen, loopback)
    }

    /// Returns the selected lock mode. The default is `sidecar` if a sidecar is configured, and
    /// `none` otherwise.
    pub fn lock_mode(&self) -> LockMode {
        match self.lock_mode {
            Some(mode) => mode,
            None if self.locks.is_configured() => LockMode::Sidecar,
            None => LockMode::None,
        }
    }

    /// Returns whether writes carry fencing tokens.
    pub fn fencing(&self) -> bool {
        let switch = self.fencing.map(|switch| switch == OnOff::On);
        switch
            .or(self.use_fenced_tokens)
            .unwrap_or(self.lock_mode() == LockMode::Sidecar)
    }

    /// Returns the replica's name, truncated to 64 bytes.
    pub(super) fn replica_name(&self, port: u16) -> String {
        let default_name = || {
            let uname = rustix::system::uname();
            format!("{}:{port}", uname.nodename().to_string_lossy())
        };

        let mut name = self
            .name
            .clone()
            .filter(|n| !n.is_empty())
            .unwrap_or_else(default_name);

        while name.len() > 64 {
            name.pop();
        }
        name
    }

    /// Returns the options for the store. The schema name is validated here, because it is
    /// interpolated into SQL.
    pub(super) fn store_options(&self) -> Result<store::StoreOptions, CommandError> {
        let is_identifier = |s: &str| {
            s.len() <= 63
                && s.starts_with(|c: char| c.is_ascii_lowercase())
                && s.bytes()
                    .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_')
        };
        if !is_identifier(&self.schema) {
            let message = "--schema: expected up to 63 characters from a-z, 0-9 and _, \
                           starting with a letter";
            return Err(CommandError::Usage(message.to_owned()));
        }

        Ok(store::StoreOptions {
            schema: self.schema.clone(),
            ca_file: self.store_ca.clone(),
        })
    }
}
