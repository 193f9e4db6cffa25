//! Real servers for tests: on free ports of the loopback interface, each with its own folder. They always end with the
//! test process.

pub mod bucket;
pub mod certs;
pub mod clock;
pub mod cluster;
pub mod distance;
pub mod etcd;
pub mod holder;
pub mod kubernetes;
pub mod packets;
pub mod pgbouncer;
mod ports;
pub mod postgres;
mod process;
pub mod prometheus;
pub mod proxy;
pub mod redis;
pub mod redlock;
pub mod replication;
pub mod sentinel;
pub mod wire;
pub mod zookeeper;

pub use ports::free_port;
pub use process::{Process, Program};

/// How many keys a test of unused keys takes: `PAWL_DISTINCT_KEYS`, or some thousands.
///
/// # Panics
/// If the variable is no number.
pub fn distinct_keys() -> u32 {
    let wanted = std::env::var("PAWL_DISTINCT_KEYS").ok();
    wanted.map_or(2_000, |keys| {
        keys.parse().expect("PAWL_DISTINCT_KEYS is a number")
    })
}
