//! Measures the load on the server from renewing 10,000 locks that one sidecar holds.

use std::{collections::HashMap, fs, ops::Range, time::Duration};

use futures::future::try_join_all;
use pawl_e2e::{
    server::{
        postgres::PostgresServer,
        redis::{RedisOptions, RedisServer},
    },
    sidecar::Sidecar,
};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{postgres, redis_spec, scripts, stores};
use crate::{
    Error,
    bench::{Bench, float},
    caller::Caller,
    results::Figure,
    table::number,
};

const CONNECTIONS: usize = 16;

/// How many times a lock is renewed within one ttl.
const RENEWALS: f64 = 3.0;

/// Measures every kind of server, even if one of them fails.
pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let ended = [
        on_redis(bench).await,
        on_postgres(bench).await,
        on_etcd(bench).await,
        on_zookeeper(bench).await,
    ];

    let errors = ended.into_iter().filter_map(Result::err);
    let errors: Vec<_> = errors.map(|error| error.to_string()).collect();
    if errors.is_empty() {
        Ok(())
    } else {
        Err(errors.join("\n").into())
    }
}

async fn on_redis(bench: &mut Bench) -> Result<(), Error> {
    let redis = RedisServer::start(RedisOptions::default());
    requests(bench, "redis-held", redis_spec(redis.port()), async || {
        scripts(&redis)
    })
    .await
}

async fn on_etcd(bench: &mut Bench) -> Result<(), Error> {
    let (etcd, spec) = stores::start_etcd();
    let writes = async || etcd.counter("etcd_server_proposals_committed_total").await;
    requests(bench, "etcd-held", spec, writes).await
}

async fn on_zookeeper(bench: &mut Bench) -> Result<(), Error> {
    let (zookeeper, spec) = stores::start_zookeeper();
    requests(bench, "zookeeper-held", spec, async || zookeeper.writes()).await
}

/// Records the server's requests per second while the locks are held. `count` returns how many
/// requests the server has received so far.
async fn requests(
    bench: &mut Bench,
    row: &str,
    spec: Value,
    count: impl AsyncFn() -> u64,
) -> Result<(), Error> {
    let ttl = bench.effort.ttl;
    let sidecar = start(spec, ttl).await;
    let leases = hold(&sidecar, 0..bench.effort.held).await?;

    // Skip the first renewals. They are spread out like the grants, and each may write its lock
    // once.
    sleep(ttl).await;
    let before = count().await;
    sleep(ttl).await;
    let a_second = float(count().await - before) / ttl.as_secs_f64();

    release(&sidecar, &leases).await?;
    bench.record(row, Figure::new(a_second, ""))
}

/// Records the extra CPU time that a renewal of all locks costs Postgres, compared with a renewal
/// of one lock. The result is rounded to 10 ms, because smaller differences are noise.
async fn on_postgres(bench: &mut Bench) -> Result<(), Error> {
    let ttl = bench.effort.ttl;
    let (server, spec) = postgres::start("Advisory");
    let sidecar = start(spec, ttl).await;

    let mut leases = hold(&sidecar, 0..1).await?;
    sleep(ttl / 2).await;
    let one = millis_spent(&server, ttl).await / RENEWALS;

    leases.extend(hold(&sidecar, 1..bench.effort.held).await?);
    sleep(ttl).await;
    let all = millis_spent(&server, ttl).await / RENEWALS;
    release(&sidecar, &leases).await?;

    let details = format!("{} ms; with one lock {}", number(all), number(one));
    let more = ((all - one).max(0.0) / 10.0).round() * 10.0;
    bench.record("postgres-held", Figure::new(more, details))
}

/// Returns the CPU time, in ms, that the server's processes use during `period`. It is read from
/// the first field of `/proc/<pid>/schedstat`, which is in nanoseconds (Linux,
/// Documentation/scheduler/sched-stats.rst).
async fn millis_spent(server: &PostgresServer, period: Duration) -> f64 {
    let so_far = || -> HashMap<String, f64> {
        let pids = server.sql("SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid()");
        let times = pids.into_iter().filter_map(|pid| {
            let stat = fs::read_to_string(format!("/proc/{pid}/schedstat")).ok()?;
            Some((pid, stat.split(' ').next()?.parse().ok()?))
        });
        times.collect()
    };

    let before = so_far();
    sleep(period).await;

    let spent = so_far()
        .into_iter()
        .map(|(pid, nanos)| nanos - before.get(&pid).unwrap_or(&0.0));
    spent.sum::<f64>() / 1e6
}

async fn start(mut spec: Value, ttl: Duration) -> Sidecar {
    spec["lease"] = json!({ "ttl": format!("{}s", ttl.as_secs()) });
    Sidecar::start(&spec).await
}

/// Acquires the keys with these numbers, and returns their lease ids.
pub(super) async fn hold(sidecar: &Sidecar, keys: Range<u32>) -> Result<Vec<String>, Error> {
    let connections = (0..CONNECTIONS).map(async |first| {
        let mut caller = Caller::of(sidecar).await?;
        let mut leases = Vec::new();
        for key in keys.clone().skip(first).step_by(CONNECTIONS) {
            let path = Sidecar::lock(&format!("held/{key}"));
            leases.push(caller.acquire(&path, "").await?.id);
        }
        Ok::<_, Error>(leases)
    });
    Ok(try_join_all(connections).await?.concat())
}

/// Releases the leases. Fails if one was lost, because missing renewals would make the result look
/// better than it is.
async fn release(sidecar: &Sidecar, leases: &[String]) -> Result<(), Error> {
    let connections = leases
        .chunks(leases.len().div_ceil(CONNECTIONS))
        .map(async |leases| {
            let mut caller = Caller::of(sidecar).await?;
            for lease in leases {
                caller.release(lease).await?;
            }
            Ok::<_, Error>(())
        });
    try_join_all(connections).await.map(drop)
}
