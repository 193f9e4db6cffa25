//! `pawl-bench quick`: measures the costs that can be counted, and can therefore be checked on a
//! busy machine.
//!
//! Each count has a limit close to its current value, which catches changes that make a cycle more
//! expensive.

use std::{fmt::Write as _, fs, path::Path};

use pawl_e2e::{
    server::redis::{RedisOptions, RedisServer},
    sidecar::SidecarProcess,
};

use crate::{
    Error,
    api_client::ApiClient,
    bench::to_f64,
    cases::{redis_spec, script_calls},
    table::format_number,
};

mod syscalls;
mod waiters;

/// The number of cycles over which Redis's commands are counted.
const CYCLES: u32 = 5_000;

/// One measured cost and its limit.
struct CountedCost {
    description: &'static str,
    value: f64,
    /// The regression threshold: the current value plus a tolerance.
    limit: f64,
}

/// Returns the two key arguments of a measurement: `None` for fresh keys, and `name` as the
/// repeated key. Each measurement needs its own name, because the previous measurement's sidecar
/// may still retain its key.
fn key_variants(name: &str) -> [Option<&str>; 2] {
    [None, Some(name)]
}

/// Measures all counts, prints them as a table, and writes the table to `dir`. Returns whether all
/// counts are within their limits.
///
/// # Errors
/// Fails if a server fails, or if `strace` is missing.
pub async fn run(dir: &Path) -> Result<bool, Error> {
    fs::create_dir_all(dir)?;
    let redis = RedisServer::start(RedisOptions::default());

    let commands = count_commands(&redis).await?;
    let pause = count_pause_commands(&redis).await?;
    let calls = syscalls::count(&redis).await?;
    let waiter = waiters::kilobytes_per_waiter().await?;

    let count = |description, value, limit| CountedCost {
        description,
        value,
        limit,
    };
    let counts = [
        count("fresh key: commands at Redis", commands[0], 2.1),
        count("same key: commands at Redis", commands[1], 0.05),
        count("fresh key: recovery pause's reads in scripts", pause, 1.1),
        count("fresh key: system calls", calls[0], 16.0),
        count("same key: system calls", calls[1], 7.0),
        count("memory of a waiter (KB)", waiter, 13.0),
    ];

    let table = render_table(&counts);
    print!("{table}");
    fs::write(dir.join("quick.md"), table)?;

    Ok(counts.iter().all(CountedCost::is_within_limit))
}

impl CountedCost {
    /// Returns `false` if the value is NaN.
    fn is_within_limit(&self) -> bool {
        self.value <= self.limit
    }
}

fn render_table(counts: &[CountedCost]) -> String {
    let mut table = "| a cycle of the sidecar | value | limit | |\n|---|---|---|---|\n".to_owned();
    for count in counts {
        let status = if count.is_within_limit() {
            "ok"
        } else {
            "**FAILED**"
        };
        let [value, limit] = [count.value, count.limit].map(format_number);
        // Writing to a string cannot fail.
        let _ = writeln!(
            table,
            "| {} | {value} | {limit} | {status} |",
            count.description
        );
    }
    table
}

/// Counts the Redis commands per cycle, with fresh keys and with the same key.
async fn count_commands(redis: &RedisServer) -> Result<[f64; 2], Error> {
    let sidecar = SidecarProcess::start(&redis_spec(redis.port())).await;
    let mut client = ApiClient::connect_to(&sidecar).await?;

    let mut counts = [0.0; 2];
    for (count, key) in counts.iter_mut().zip(key_variants("commands")) {
        client.run(100, key).await?;
        let before = script_calls(redis);
        client.run(CYCLES, key).await?;
        *count = to_f64(script_calls(redis) - before) / f64::from(CYCLES);
    }
    Ok(counts)
}

/// Counts the reads and checks that the recovery pause adds to the scripts of a fresh key's cycle.
async fn count_pause_commands(redis: &RedisServer) -> Result<f64, Error> {
    let mut counts = [0.0; 2];
    for (count, mode) in counts.iter_mut().zip(["Enabled", "Disabled"]) {
        let mut spec = redis_spec(redis.port());
        spec["backend"]["redis"]["recoveryPause"] = mode.into();
        let sidecar = SidecarProcess::start(&spec).await;
        let mut client = ApiClient::connect_to(&sidecar).await?;

        let [fresh_keys, _] = key_variants(mode);
        let reads = || redis.call_count("get") + redis.call_count("info");
        let before = reads();
        client.run(CYCLES, fresh_keys).await?;
        *count = to_f64(reads() - before) / f64::from(CYCLES);
    }
    Ok(counts[0] - counts[1])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_value_above_its_limit_fails() {
        let count = |value| CountedCost {
            description: "calls",
            value,
            limit: 17.0,
        };

        assert!(count(16.0).is_within_limit());
        assert!(!count(17.5).is_within_limit());
        assert!(!count(f64::NAN).is_within_limit());
        assert!(render_table(&[count(16.0)]).contains("| 16 | 17 | ok |"));
    }
}
