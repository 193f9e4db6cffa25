//! Measures one connection to Redis, against redsync on the same server.

use std::{net::SocketAddr, path::Path, time::Duration};

use pawl_e2e::{
    server::redis::{RedisOptions, RedisServer},
    sidecar::SidecarProcess,
};
use tempfile::TempDir;

use super::{handover, redis_spec};
use crate::{
    Error, api_client::ApiClient, bench::Bench, cycles::compare_cold_and_repeated, delay,
    peers::PeerProcess, wire::ServerAddress,
};

pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let redis = RedisServer::start(RedisOptions::default());
    let address = SocketAddr::from(([127, 0, 0, 1], redis.port()));
    let dir = TempDir::with_prefix("pawl-bench-")?;

    measure_local(bench, address, &dir.path().join("pawl.sock")).await?;
    measure_with_latency(bench, address).await?;

    let redsync = || PeerProcess::go(bench, "redsync", &address.to_string());
    let reference = ("redsync", [redsync()?, redsync()?]);
    handover::measure(
        bench,
        "redis-handover",
        &redis_spec(redis.port()),
        reference,
    )
    .await
}

/// Measures against a local Redis. Pawl's clients use the sidecar's Unix socket.
async fn measure_local(bench: &mut Bench, redis: SocketAddr, socket: &Path) -> Result<(), Error> {
    let environment = [("PAWL_SOCKET", socket.into())];
    let _sidecar =
        SidecarProcess::start_with_env(&environment, "sidecar", &redis_spec(redis.port())).await;
    let mut redsync = PeerProcess::go(bench, "redsync", &redis.to_string())?;

    let mut client = ApiClient::open(&ServerAddress::Unix(socket.to_owned())).await?;
    compare_cold_and_repeated(bench, "redis", &mut client, "redsync", &mut redsync).await?;

    let mut go_client = PeerProcess::go(bench, "pawl", &format!("unix:{}", socket.display()))?;
    compare_cold_and_repeated(bench, "go", &mut go_client, "redsync", &mut redsync).await
}

/// Measures with both sides reaching Redis through a relay that adds latency.
async fn measure_with_latency(bench: &mut Bench, redis: SocketAddr) -> Result<(), Error> {
    let (relay, _process) = delay::start(redis, Duration::from_millis(1)).await?;
    let sidecar = SidecarProcess::start(&redis_spec(relay.port())).await;
    let mut redsync = PeerProcess::go(bench, "redsync", &relay.to_string())?;

    compare_cold_and_repeated(
        bench,
        "far",
        &mut ApiClient::connect_to(&sidecar).await?,
        "redsync",
        &mut redsync,
    )
    .await
}
