//! The options of `pawl-demo bank`. Each can also be set by an environment variable.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::mode::LockMode;
use crate::error::CommandError;
use crate::units::{parse_duration, parse_switch};
use crate::{locks, store};

/// `on` or `off`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    /// Yes.
    On,
    /// No.
    Off,
}

/// Runs a bank: POST /api/deduct reads a balance, waits, and writes.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
EXAMPLES
  pawl-demo bank --port 3000                                 # no lock: loses money under load
  USE_REDIS_LOCK=true pawl-demo bank --port 3000             # does not; starts a pawl-sidecar of its own on REDIS_URL
  PAWL_URL=http://127.0.0.1:4600 pawl-demo bank --port 3000  # locks by a sidecar that runs already
  pawl-demo bank --store postgres://bank@db/bank             # password in PGPASSWORD

  curl -X POST localhost:3000/api/balance/init -d '{\"amount\":1000}'
  curl -X POST localhost:3000/api/payment -d '{\"amount\":100}'
  curl localhost:3000/api/balance

Banks that are started in one folder share their books. Open the address in a browser to see replicas, balances and lost
updates live. docs/demos.md has ten demos to copy.")]
pub struct Options {
    /// Where to listen; port 0 takes any free one
    #[arg(
        long,
        env = "BANK_LISTEN",
        default_value = "127.0.0.1:8080",
        value_name = "IP:PORT"
    )]
    pub listen: SocketAddr,

    /// The same as --listen 127.0.0.1:PORT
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
        default_value = "pawl_demo",
        value_name = "NAME"
    )]
    pub schema: String,

    /// Postgres: trust the certificates in this file instead of the system's
    #[arg(long, env = "BANK_STORE_CA", value_name = "FILE")]
    pub store_ca: Option<PathBuf>,

    /// Postgres: how long to wait at startup for a server that is not available yet
    #[arg(long, env = "STORE_PATIENCE", value_parser = parse_duration, default_value = "0s", value_name = "DURATION")]
    pub store_patience: Duration,

    /// How concurrent deductions are isolated. Default: `sidecar` with PAWL_URL or USE_REDIS_LOCK=true, else `none`
    #[arg(long, env = "LOCK_MODE", value_enum)]
    pub lock_mode: Option<LockMode>,

    /// Whether a write carries a fencing token and is refused if a larger one was seen. The token is that of the lock,
    /// or one of the store with the lock mode `none`. Default: on with the lock mode `sidecar`, else off
    #[arg(long, env = "FENCING", value_enum)]
    pub fencing: Option<Switch>,

    /// The same as --fencing on, or off
    #[arg(long, env = "USE_FENCED_TOKENS", value_parser = parse_switch, num_args = 0..=1, require_equals = true,
          default_missing_value = "true", value_name = "true|false")]
    pub use_fenced_tokens: Option<bool>,

    /// Lock mode sidecar: the source of locks
    #[command(flatten)]
    pub locks: locks::Options,

    /// The time between the check and the write
    #[arg(long, env = "THINK_TIME", value_parser = parse_duration, default_value = "20ms", value_name = "DURATION")]
    pub think: Duration,

    /// This replica's name. Default: the host's name and the port
    #[arg(long, env = "BANK_NAME", value_name = "NAME")]
    pub name: Option<String>,

    /// The URL of this replica for the page. Default: the address that it listens on
    #[arg(long, env = "BANK_ADVERTISE", value_name = "URL")]
    pub advertise: Option<String>,
}

impl Options {
    /// The address to listen on.
    pub(super) fn address(&self) -> SocketAddr {
        let loopback = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        self.port.map_or(self.listen, loopback)
    }

    /// The selected or default lock mode.
    pub fn lock_mode(&self) -> LockMode {
        match self.lock_mode {
            Some(mode) => mode,
            None if self.locks.are_wanted() => LockMode::Sidecar,
            None => LockMode::None,
        }
    }

    /// Whether writes carry fencing tokens.
    pub fn fencing(&self) -> bool {
        let switch = self.fencing.map(|switch| switch == Switch::On);
        switch
            .or(self.use_fenced_tokens)
            .unwrap_or(self.lock_mode() == LockMode::Sidecar)
    }

    /// The replica's name, at most 64 bytes.
    pub(super) fn replica(&self, port: u16) -> String {
        let host = || {
            let name = rustix::system::uname();
            format!("{}:{port}", name.nodename().to_string_lossy())
        };
        let mut name = self
            .name
            .clone()
            .filter(|n| !n.is_empty())
            .unwrap_or_else(host);
        while name.len() > 64 {
            name.pop();
        }
        name
    }

    pub(super) fn store_options(&self) -> Result<store::Options, CommandError> {
        let is_name = |s: &str| {
            s.len() <= 63
                && s.starts_with(|c: char| c.is_ascii_lowercase())
                && s.bytes()
                    .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_')
        };
        if !is_name(&self.schema) {
            let text = "--schema: write up to 63 of a-z, 0-9 and _, a letter first";
            return Err(CommandError::Usage(text.to_owned()));
        }
        Ok(store::Options {
            schema: self.schema.clone(),
            ca_file: self.store_ca.clone(),
        })
    }
}
