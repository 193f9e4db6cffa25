//! Measures a sidecar on Redis: its memory use with and without leases, its startup time and its
//! binary size.

use std::fs;

use pawl_e2e::{
    server::redis::{RedisOptions, RedisServer},
    sidecar::Sidecar,
};
use tokio::time::sleep;

use super::{held::hold, redis_spec};
use crate::{
    Error,
    bench::{Bench, float, median},
    results::Figure,
    table::number,
};

const MIB: f64 = 1024.0 * 1024.0;

pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let redis = RedisServer::start(RedisOptions::default());
    let spec = redis_spec(redis.port());

    let mut ready = Vec::new();
    for _ in 0..bench.effort.rounds {
        ready.push(Sidecar::start(&spec).await.ready_after.as_secs_f64() * 1e3);
    }
    bench.record("ready", Figure::new(median(&mut ready), ""))?;

    let sidecar = Sidecar::start(&spec).await;
    let program = fs::metadata(format!("/proc/{}/exe", sidecar.id()))?.len();
    bench.record("program", Figure::new(float(program) / 1e6, ""))?;

    let all = bench.effort.held;
    for (row, keys) in [
        ("memory-0", 0..0),
        ("memory-1000", 0..all / 10),
        ("memory-10000", all / 10..all),
    ] {
        if !keys.is_empty() {
            hold(&sidecar, keys).await?;
        }

        // Give the sidecar time to check its server and to renew each lease.
        sleep(bench.effort.ttl / 2).await;
        let own = format!(
            "{} MiB without files",
            number(float(sidecar.anonymous()) / MIB)
        );
        bench.record(row, Figure::new(float(sidecar.resident()) / MIB, own))?;
    }
    Ok(())
}
