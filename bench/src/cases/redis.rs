//! Measures one connection to Redis, against redsync on the same server.

use std::{net::SocketAddr, path::Path};

use pawl_e2e::{
    server::redis::{RedisOptions, RedisServer},
    sidecar::Sidecar,
};
use tempfile::TempDir;

use super::{handover, redis_spec};
use crate::{
    Error, bench::Bench, caller::Caller, cycles::against, delay, peers::Peer, wire::Address,
};

pub(super) async fn measure(bench: &mut Bench) -> Result<(), Error> {
    let redis = RedisServer::start(RedisOptions::default());
    let address = SocketAddr::from(([127, 0, 0, 1], redis.port()));
    let folder = TempDir::with_prefix("pawl-bench-")?;

    near(bench, address, &folder.path().join("pawl.sock")).await?;
    far(bench, address).await?;

    let redsync = || Peer::go(bench, "redsync", &address.to_string());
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
async fn near(bench: &mut Bench, redis: SocketAddr, socket: &Path) -> Result<(), Error> {
    let environment = [("PAWL_SOCKET", socket.into())];
    let _sidecar = Sidecar::start_in(&environment, "sidecar", &redis_spec(redis.port())).await;
    let mut redsync = Peer::go(bench, "redsync", &redis.to_string())?;

    let mut lean = Caller::open(&Address::Unix(socket.to_owned())).await?;
    against(bench, "redis", &mut lean, "redsync", &mut redsync).await?;

    let mut file = Peer::go_client_file(bench, socket)?;
    against(bench, "go", &mut file, "redsync", &mut redsync).await
}

/// Measures with both sides reaching Redis through a relay that adds latency.
async fn far(bench: &mut Bench, redis: SocketAddr) -> Result<(), Error> {
    let (relay, _process) = delay::start(redis).await?;
    let sidecar = Sidecar::start(&redis_spec(relay.port())).await;
    let mut redsync = Peer::go(bench, "redsync", &relay.to_string())?;

    against(
        bench,
        "far",
        &mut Caller::of(&sidecar).await?,
        "redsync",
        &mut redsync,
    )
    .await
}
