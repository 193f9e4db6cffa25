//! The benchmark cases. Each starts its own servers and measures some rows of the
//! [table](crate::table).

mod fleet;
mod go;
mod handover;
mod held;
mod instructions;
mod memory;
mod postgres;
mod redis;
mod stores;

use pawl_e2e::server::redis::RedisServer;
use serde_json::{Value, json};

use crate::{Error, bench::Bench};

/// A group of measurements that can be selected on the command line.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum BenchCase {
    /// One connection to Redis, local and with added latency, and the handover, against redsync.
    Redis,
    /// The Go client with think time and Redis 0.4 ms away, against redsync in the same process.
    Go,
    /// 64 connections and 10,000 keys on Redis, with one sidecar and with four, against redsync.
    Fleet,
    /// One connection to Postgres, and the handover, against hand-written advisory locks.
    Postgres,
    /// One connection to etcd, against the `concurrency` package of its Go client.
    Etcd,
    /// One connection to ZooKeeper, against Curator.
    Zookeeper,
    /// The load that 10,000 held locks put on each kind of server.
    Held,
    /// The instructions that Redis and the sidecar execute.
    Instructions,
    /// A sidecar's memory use, startup time and binary size.
    Memory,
}

impl BenchCase {
    /// Measures the rows of this case.
    pub async fn run(self, bench: &mut Bench) -> Result<(), Error> {
        match self {
            Self::Redis => redis::measure(bench).await,
            Self::Go => go::measure(bench).await,
            Self::Fleet => fleet::measure(bench).await,
            Self::Postgres => postgres::measure(bench).await,
            Self::Etcd => stores::measure_etcd(bench).await,
            Self::Zookeeper => stores::measure_zookeeper(bench).await,
            Self::Held => held::measure(bench).await,
            Self::Instructions => instructions::measure(bench).await,
            Self::Memory => memory::measure(bench).await,
        }
    }
}

/// Returns a policy spec for `backend`.
pub(crate) fn policy_spec(backend: Value) -> Value {
    json!({ "backend": backend, "keys": { "maxHeld": 100_000 } })
}

/// Returns a policy spec for the local Redis on `port`.
pub(crate) fn redis_spec(port: u16) -> Value {
    policy_spec(json!({ "redis": { "url": format!("redis://127.0.0.1:{port}") } }))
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
