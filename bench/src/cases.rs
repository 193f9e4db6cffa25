//! The benchmark cases. Each starts its own servers and measures some rows of the
//! [table](crate::table).

mod clients;
pub mod features;
mod fleet;
mod growth;
mod held;
mod hot_key;
mod memory;
mod network;
mod postgres;
mod redis;
mod residue;
mod stores;

use std::{net::Ipv4Addr, time::Duration};

use pawl_e2e::server::redis::RedisServer;
use serde_json::{Value, json};
use tokio::process::Child;

use crate::{Error, bench::Bench, delay};

/// The added round trip to a server one network hop away, as within one availability zone.
const ONE_HOP: Duration = Duration::from_micros(400);

/// A group of measurements that can be selected on the command line.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum BenchCase {
    /// Cycles of four client libraries on Redis, each against the usual library of its language.
    Clients,
    /// Every feature through every interface, against a plain cycle, on Redis and Postgres.
    Features,
    /// One key that ten pods compete for, on Redis, Postgres, PgBouncer and etcd.
    HotKey,
    /// Bursts on Redis and Postgres with stalls and with late packets, against redsync and pgx.
    Network,
    /// The load that 10, 50 and 100 idle holders or standbys put on each kind of server.
    Fleet,
    /// Cycles, throughput and the hand-over on Redis, against redsync.
    Redis,
    /// Cycles and the hand-over on Postgres, against advisory locks with pgx.
    Postgres,
    /// Cycles on etcd, against the `concurrency` package of its Go client.
    Etcd,
    /// Cycles on ZooKeeper, against Curator.
    Zookeeper,
    /// A sidecar's memory, CPU and stalls with up to 100,000 leases, on Redis, Postgres and etcd.
    Growth,
    /// The load that 10,000 held locks put on Redis, etcd and ZooKeeper.
    Held,
    /// A sidecar's memory use, startup time and binary size.
    Memory,
    /// What released keys leave on Redis and Postgres. Waits a quarter of an hour until it is gone.
    Residue,
}

impl BenchCase {
    /// Measures the rows of this case.
    pub async fn run(self, bench: &mut Bench) -> Result<(), Error> {
        match self {
            Self::Clients => clients::measure(bench).await,
            Self::Features => features::measure(bench).await,
            Self::HotKey => hot_key::measure(bench).await,
            Self::Network => network::measure(bench).await,
            Self::Fleet => fleet::measure(bench).await,
            Self::Redis => redis::measure(bench).await,
            Self::Postgres => postgres::measure(bench).await,
            Self::Etcd => stores::measure_etcd(bench).await,
            Self::Zookeeper => stores::measure_zookeeper(bench).await,
            Self::Growth => growth::measure(bench).await,
            Self::Held => held::measure(bench).await,
            Self::Memory => memory::measure(bench).await,
            Self::Residue => residue::measure(bench).await,
        }
    }
}

/// Starts a relay that puts a local port one hop away. Returns the relay's port and its process.
async fn one_hop_to(port: u16) -> Result<(u16, Child), Error> {
    let (relay, process) = delay::start((Ipv4Addr::LOCALHOST, port).into(), ONE_HOP).await?;
    Ok((relay.port(), process))
}

/// Returns a policy spec for `backend`.
pub(crate) fn policy_spec(backend: Value) -> Value {
    json!({ "backend": backend, "keys": { "maxHeld": 100_000 } })
}

/// Returns a policy spec for the local Redis on `port`.
pub(crate) fn redis_spec(port: u16) -> Value {
    policy_spec(RedisServer::backend_at(port))
}

/// Returns a numeric field of the server's `INFO`.
fn redis_info(redis: &RedisServer, field: &str) -> Result<u64, Error> {
    let info: String = redis.run(&["INFO"]);
    let value = info
        .lines()
        .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))
        .ok_or_else(|| format!("INFO has no field {field}"))?;
    Ok(value.parse()?)
}

/// Returns how many script commands the server has received so far.
pub(crate) fn script_calls(redis: &RedisServer) -> u64 {
    let commands = [
        "evalsha",
        "evalsha_ro",
        "eval",
        "eval_ro",
        "fcall",
        "fcall_ro",
        "script|load",
    ];
    commands
        .map(|command| redis.call_count(command))
        .iter()
        .sum()
}
