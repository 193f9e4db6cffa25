//! The options of `pawl-demo race`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use crate::units::parse_duration;

/// Starts banks and sidecars, runs deductions concurrently in every lock mode, and checks the
/// results.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
EXAMPLES
  pawl-demo race                                          # needs no server
  pawl-demo race --backend redis://localhost:6379
  pawl-demo race --backend redlock:localhost:6379,localhost:6380,localhost:6381
  pawl-demo race --backend postgres://me@localhost/app    # advisory locks; ?mode=Row for rows
  pawl-demo race --serve                                  # keep serving the live page afterwards

Prints a table, and writes race.json, race.svg and the logs of the child processes into --out.
Exits with 1 if an update is lost under a lock, or if none is lost without a lock.
--backend is passed on to the sidecars. Pass a URL with a password in the BACKEND environment variable.
docs/demos.md shows crashes, late writes, queues and a Redlock that loses nodes.")]
pub struct RaceOptions {
    /// Where locks are stored: memory, redis://…, redlock:A,B,C, sentinel:NAME@A,B,C,
    /// cluster:A,B,C, etcd://A,B,C, postgres://… or zookeeper://A,B,C
    #[arg(
        long,
        env = "BACKEND",
        default_value = "memory",
        hide_env_values = true,
        value_name = "URL"
    )]
    pub backend: String,

    /// Directory for the results
    #[arg(long, default_value = "target/race", value_name = "DIR")]
    pub out: PathBuf,

    /// The sidecar executable. Default: pawl-sidecar next to this program or on the PATH
    #[arg(long, value_name = "PATH")]
    pub sidecar_bin: Option<PathBuf>,

    /// The banks' store: a SQLite file or postgres://…. Default: a SQLite file in a temporary
    /// directory
    #[arg(
        long,
        env = "RACE_STORE",
        hide_env_values = true,
        value_name = "PATH|URL"
    )]
    pub store: Option<String>,

    /// The number of bank replicas in the large rounds
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(2..=50))]
    pub replicas: u16,

    /// Think time: the pause between reading the balance and writing it. The longer it is, the more
    /// deductions overlap
    #[arg(long, default_value = "20ms", value_parser = parse_duration, value_name = "DURATION")]
    pub think: Duration,

    /// After the race, serve the live page with some traffic until Ctrl-C
    #[arg(long, value_name = "IP:PORT", num_args = 0..=1, default_missing_value = "127.0.0.1:8080")]
    pub serve: Option<SocketAddr>,
}
