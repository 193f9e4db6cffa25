//! Real servers for tests. Each one listens on free loopback ports and has its own directory. A
//! server never outlives the test process.

pub mod azurite;
pub mod bucket;
pub mod certs;
pub mod clock;
pub mod etcd;
pub mod holder;
pub mod http_proxy;
pub mod kubernetes;
pub mod latency;
pub mod packets;
pub mod pgbouncer;
mod ports;
pub mod postgres;
mod process;
pub mod prometheus;
pub mod proxy;
pub mod redis;
pub mod redis_cluster;
pub mod redlock;
pub mod replication;
pub mod sentinel;
pub mod veth;
pub mod zookeeper;

pub use ports::free_port;
pub use process::{ChildProcess, ProgramSpec};

/// The number of distinct keys to lock in tests that check the cleanup of unused keys:
/// `PAWL_DISTINCT_KEYS`, or 2,000 by default.
///
/// # Panics
/// If the variable is not a number.
pub fn distinct_key_count() -> u32 {
    let configured = std::env::var("PAWL_DISTINCT_KEYS").ok();
    configured.map_or(2_000, |keys| {
        keys.parse().expect("PAWL_DISTINCT_KEYS is a number")
    })
}
