//! Measures the load on the server from renewing 10,000 locks that one sidecar holds.

use std::{ops::Range, time::Duration};

use futures::future::try_join_all;
use pawl_e2e::{
    server::{
        etcd::EtcdServer,
        redis::{RedisOptions, RedisServer},
    },
    sidecar::SidecarProcess,
};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{redis_spec, script_calls, stores};
use crate::{
    Error,
    api_client::ApiClient,
    bench::{Bench, to_f64},
    results::Measurement,
};

const CONNECTIONS: usize = 64;
const MAX_RETRIES: usize = 300;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Measures every kind of server, even if one of them fails.
pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let results = [
        measure_redis(bench).await,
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
    let etcd = EtcdServer::start();
    let spec = stores::etcd_spec(etcd.port());
    let writes = async || etcd.counter("etcd_server_proposals_committed_total").await;
    measure_request_rate(bench, "etcd-held", spec, writes).await
}

async fn measure_zookeeper(bench: &mut Bench) -> Result<(), Error> {
    let zookeeper = stores::start_zookeeper();
    let spec = stores::zookeeper_spec(zookeeper.port());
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
            leases.push(acquire_with_retries(&mut client, &path).await?);
        }
        Ok::<_, Error>(leases)
    });
    Ok(try_join_all(connections).await?.concat())
}

/// Acquires a key, and returns its lease id. Retries if the sidecar sheds load or the server is
/// slow.
async fn acquire_with_retries(client: &mut ApiClient, path: &str) -> Result<String, Error> {
    let mut result = client.acquire(path, "").await;
    for _ in 0..MAX_RETRIES {
        if result.is_ok() {
            break;
        }
        sleep(RETRY_DELAY).await;
        result = client.acquire(path, "").await;
    }
    Ok(result?.id)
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
