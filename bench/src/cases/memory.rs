//! Measures a sidecar on Redis: its memory use with and without leases, its startup time and its
//! binary size.

use std::fs;

use pawl_e2e::{
    server::redis::{RedisOptions, RedisServer},
    sidecar::SidecarProcess,
};
use tokio::time::sleep;

use super::{held::acquire_all, redis_spec};
use crate::{
    Error,
    bench::{Bench, median, to_f64},
    results::Measurement,
    table::format_number,
};

const MIB: f64 = 1024.0 * 1024.0;

pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let redis = RedisServer::start(RedisOptions::default());
    let spec = redis_spec(redis.port());

    let mut startup_ms = Vec::new();
    for _ in 0..bench.settings.rounds {
        startup_ms.push(
            SidecarProcess::start(&spec)
                .await
                .startup_time
                .as_secs_f64()
                * 1e3,
        );
    }
    bench.record("ready", Measurement::new(median(&mut startup_ms), ""))?;

    let sidecar = SidecarProcess::start(&spec).await;
    let binary_size = fs::metadata(format!("/proc/{}/exe", sidecar.pid()))?.len();
    bench.record("program", Measurement::new(to_f64(binary_size) / 1e6, ""))?;

    let total = bench.settings.held_locks;
    for (row, keys) in [
        ("memory-0", 0..0),
        ("memory-1000", 0..total / 10),
        ("memory-10000", total / 10..total),
    ] {
        if !keys.is_empty() {
            acquire_all(&sidecar, keys).await?;
        }

        // Give the sidecar time to check its server and to renew each lease.
        sleep(bench.settings.ttl / 2).await;
        let details = format!(
            "{} MiB without files",
            format_number(to_f64(sidecar.anonymous_bytes()) / MIB)
        );
        bench.record(
            row,
            Measurement::new(to_f64(sidecar.resident_bytes()) / MIB, details),
        )?;
    }
    Ok(())
}
