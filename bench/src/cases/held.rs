//! Measures the load on the server from renewing 10,000 locks that one sidecar holds.

use std::{collections::HashMap, fs, ops::Range, time::Duration};

use futures::future::try_join_all;
use pawl_e2e::{
    server::{
        postgres::PostgresServer,
        redis::{RedisOptions, RedisServer},
    },
    sidecar::SidecarProcess,
};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{postgres, redis_spec, script_calls, stores};
use crate::{
    Error,
    api_client::ApiClient,
    bench::{Bench, to_f64},
    results::Measurement,
    table::format_number,
};

const CONNECTIONS: usize = 16;

/// How many times a lock is renewed within one ttl.
const RENEWALS_PER_TTL: f64 = 3.0;

/// Measures every kind of server, even if one of them fails.
pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let results = [
        measure_redis(bench).await,
        measure_postgres(bench).await,
        measure_etcd(bench).await,
        measure_zookeeper(bench).await,
    ];

    let errors = results.into_iter().filter_map(Result::err);
    let errors: Vec<_> = errors.map(|error| error.to_string()).collect();
    if errors.is_empty() {
        Ok(())
    } else {
        Err(errors.join("\n").into())
    }
}

async fn measure_redis(bench: &mut Bench) -> Result<(), Error> {
    let redis = RedisServer::start(RedisOptions::default());
    measure_request_rate(bench, "redis-held", redis_spec(redis.port()), async || {
        script_calls(&redis)
    })
    .await
}

async fn measure_etcd(bench: &mut Bench) -> Result<(), Error> {
    let (etcd, spec) = stores::start_etcd();
    let writes = async || etcd.counter("etcd_server_proposals_committed_total").await;
    measure_request_rate(bench, "etcd-held", spec, writes).await
}

async fn measure_zookeeper(bench: &mut Bench) -> Result<(), Error> {
    let (zookeeper, spec) = stores::start_zookeeper();
    measure_request_rate(bench, "zookeeper-held", spec, async || {
        zookeeper.last_zxid()
    })
    .await
}

/// Records the server's requests per second while the locks are held. `count` returns how many
/// requests the server has received so far.
async fn measure_request_rate(
    bench: &mut Bench,
    row: &str,
    spec: Value,
    count: impl AsyncFn() -> u64,
) -> Result<(), Error> {
    let ttl = bench.settings.ttl;
    let sidecar = start_sidecar(spec, ttl).await;
    let leases = acquire_all(&sidecar, 0..bench.settings.held_locks).await?;

    // Skip the first renewals. They are spread out like the grants, and each may write its lock
    // once.
    sleep(ttl).await;
    let before = count().await;
    sleep(ttl).await;
    let per_second = to_f64(count().await - before) / ttl.as_secs_f64();

    release_all(&sidecar, &leases).await?;
    bench.record(row, Measurement::new(per_second, ""))
}

/// Records the extra CPU time that a renewal of all locks costs Postgres, compared with a renewal
/// of one lock. The result is rounded to 10 ms, because smaller differences are noise.
async fn measure_postgres(bench: &mut Bench) -> Result<(), Error> {
    let ttl = bench.settings.ttl;
    let (server, spec) = postgres::start_postgres("Advisory");
    let sidecar = start_sidecar(spec, ttl).await;

    let mut leases = acquire_all(&sidecar, 0..1).await?;
    sleep(ttl / 2).await;
    let one_lock_ms = cpu_millis(&server, ttl).await / RENEWALS_PER_TTL;

    leases.extend(acquire_all(&sidecar, 1..bench.settings.held_locks).await?);
    sleep(ttl).await;
    let all_locks_ms = cpu_millis(&server, ttl).await / RENEWALS_PER_TTL;
    release_all(&sidecar, &leases).await?;

    let details = format!(
        "{} ms; with one lock {}",
        format_number(all_locks_ms),
        format_number(one_lock_ms)
    );
    let extra_ms = ((all_locks_ms - one_lock_ms).max(0.0) / 10.0).round() * 10.0;
    bench.record("postgres-held", Measurement::new(extra_ms, details))
}

/// Returns the CPU time, in ms, that the server's processes use during `period`. It is read from
/// the first field of `/proc/<pid>/schedstat`, which is in nanoseconds (Linux,
/// Documentation/scheduler/sched-stats.rst).
async fn cpu_millis(server: &PostgresServer, period: Duration) -> f64 {
    let read_cpu_nanos = || -> HashMap<String, f64> {
        let pids = server.sql("SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid()");
        let times = pids.into_iter().filter_map(|pid| {
            let stat = fs::read_to_string(format!("/proc/{pid}/schedstat")).ok()?;
            Some((pid, stat.split(' ').next()?.parse().ok()?))
        });
        times.collect()
    };

    let before = read_cpu_nanos();
    sleep(period).await;

    let spent = read_cpu_nanos()
        .into_iter()
        .map(|(pid, nanos)| nanos - before.get(&pid).unwrap_or(&0.0));
    spent.sum::<f64>() / 1e6
}

async fn start_sidecar(mut spec: Value, ttl: Duration) -> SidecarProcess {
    spec["lease"] = json!({ "ttl": format!("{}s", ttl.as_secs()) });
    SidecarProcess::start(&spec).await
}

/// Acquires the keys with these numbers, and returns their lease ids.
pub(super) async fn acquire_all(
    sidecar: &SidecarProcess,
    keys: Range<u32>,
) -> Result<Vec<String>, Error> {
    let connections = (0..CONNECTIONS).map(async |first| {
        let mut client = ApiClient::connect_to(sidecar).await?;
        let mut leases = Vec::new();
        for key in keys.clone().skip(first).step_by(CONNECTIONS) {
            let path = SidecarProcess::lock_path(&format!("held/{key}"));
            leases.push(client.acquire(&path, "").await?.id);
        }
        Ok::<_, Error>(leases)
    });
    Ok(try_join_all(connections).await?.concat())
}

/// Releases the leases. Fails if one was lost, because missing renewals would make the result look
/// better than it is.
async fn release_all(sidecar: &SidecarProcess, leases: &[String]) -> Result<(), Error> {
    let connections = leases
        .chunks(leases.len().div_ceil(CONNECTIONS))
        .map(async |leases| {
            let mut client = ApiClient::connect_to(sidecar).await?;
            for lease in leases {
                client.release(lease).await?;
            }
            Ok::<_, Error>(())
        });
    try_join_all(connections).await.map(drop)
}
