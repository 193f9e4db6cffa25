//! The cases. Each one starts its own servers, and measures some rows of the [table](crate::table).

mod fleet;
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

/// A case.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Case {
    /// One connection to Redis, near and far, and the hand-over, against redsync.
    Redis,
    /// 64 connections and 10,000 keys on Redis, with one sidecar and with four, against redsync.
    Fleet,
    /// One connection to Postgres, and the hand-over, against advisory locks by hand.
    Postgres,
    /// One connection to etcd, against the package `concurrency` of its Go client.
    Etcd,
    /// One connection to ZooKeeper, against Curator.
    Zookeeper,
    /// The cost of 10,000 held locks for each server.
    Held,
    /// The instructions of Redis and of the sidecar.
    Instructions,
    /// The memory of a sidecar, the time until it is ready, and the size of its program.
    Memory,
}

impl Case {
    /// Measures the rows of this case.
    pub async fn run(self, bench: &mut Bench) -> Result<(), Error> {
        match self {
            Self::Redis => redis::measure(bench).await,
            Self::Fleet => fleet::measure(bench).await,
            Self::Postgres => postgres::measure(bench).await,
            Self::Etcd => stores::etcd(bench).await,
            Self::Zookeeper => stores::zookeeper(bench).await,
            Self::Held => held::measure(bench).await,
            Self::Instructions => instructions::measure(bench).await,
            Self::Memory => memory::measure(bench).await,
        }
    }
}

/// The policy for a backend.
pub(crate) fn spec(backend: Value) -> Value {
    json!({ "backend": backend, "keys": { "maxHeld": 100_000 } })
}

/// The policy for a Redis at this port.
pub(crate) fn redis_spec(port: u16) -> Value {
    spec(json!({ "redis": { "url": format!("redis://127.0.0.1:{port}") } }))
}

/// The scripts that clients have sent to the server so far.
pub(crate) fn scripts(redis: &RedisServer) -> u64 {
    let commands = [
        "evalsha",
        "evalsha_ro",
        "eval",
        "eval_ro",
        "fcall",
        "fcall_ro",
        "script|load",
    ];
    commands.map(|command| redis.calls(command)).iter().sum()
}
