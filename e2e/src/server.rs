//! Real servers for tests. Each one listens on free loopback ports and has its own directory. A
//! server never outlives the test process.

use std::{ffi::OsString, io};

use tempfile::TempDir;

pub mod azurite;
pub mod background;
pub mod bucket;
pub mod certs;
pub mod clock;
pub mod etcd;
pub mod holder;
pub mod http_proxy;
pub mod kubernetes;
pub mod packets;
pub mod pgbouncer;
pub mod postgres;
mod preload;
pub mod prometheus;
pub mod redis;
pub mod redis_cluster;
pub mod redlock;
pub mod replication;
pub mod sentinel;
pub mod veth;
pub mod webhook;
pub mod zookeeper;

pub use pawl_fixtures::{
    ports::free_port,
    process::{ChildProcess, ProgramSpec},
    proxy,
};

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

/// Returns `127.0.0.1:PORT` for each port.
fn loopback_addresses(ports: impl IntoIterator<Item = u16>) -> Vec<String> {
    let address = |port| format!("127.0.0.1:{port}");
    ports.into_iter().map(address).collect()
}

/// Creates a temporary directory in `memory_dir`, or on disk if that has little room. In a
/// container `/dev/shm` has 64 MB by default, and three etcd members need 367 MB.
fn create_temp_dir_in_memory(prefix: &str, memory_dir: Option<OsString>) -> io::Result<TempDir> {
    const MIN_FREE_BYTES: u64 = 1 << 30;

    let has_room = |dir: &OsString| {
        rustix::fs::statvfs(dir)
            .is_ok_and(|stats| stats.f_bavail * stats.f_frsize >= MIN_FREE_BYTES)
    };
    match memory_dir.filter(has_room) {
        Some(dir) => TempDir::with_prefix_in(prefix, dir),
        None => TempDir::with_prefix(prefix),
    }
}
