//! Measures one connection to etcd and to ZooKeeper, each against its standard lock client.

use std::time::Duration;

use pawl_e2e::{
    server::{etcd::EtcdServer, zookeeper::ZookeeperServer},
    sidecar::Sidecar,
};
use serde_json::{Value, json};

use super::spec;
use crate::{
    Error,
    bench::Bench,
    caller::Caller,
    cycles::{Cycles, against},
    peers::Peer,
};

pub(super) async fn etcd(bench: &mut Bench) -> Result<(), Error> {
    let (server, spec) = start_etcd();
    let sidecar = Sidecar::start(&spec).await;
    let mut peer = Peer::go(bench, "concurrency", &server.url())?;

    against(
        bench,
        "etcd",
        &mut Caller::of(&sidecar).await?,
        "`concurrency`",
        &mut peer,
    )
    .await
}

pub(super) async fn zookeeper(bench: &mut Bench) -> Result<(), Error> {
    let (server, spec) = start_zookeeper();
    let sidecar = Sidecar::start(&spec).await;
    let mut peer = Peer::curator(bench, &format!("127.0.0.1:{}", server.port()))?;
    let mut caller = Caller::of(&sidecar).await?;

    // Warm up the JIT compilers of the server and of the Java client.
    peer.run(bench.effort.cycles, None).await?;
    caller.run(bench.effort.cycles, None).await?;

    against(bench, "zookeeper", &mut caller, "Curator", &mut peer).await
}

/// Starts etcd, and returns it with a policy spec for it.
pub(super) fn start_etcd() -> (EtcdServer, Value) {
    let server = EtcdServer::start();
    let spec = spec(json!({ "etcd": { "endpoints": [server.url()] } }));
    (server, spec)
}

/// Starts ZooKeeper, and returns it with a policy spec for it.
pub(super) fn start_zookeeper() -> (ZookeeperServer, Value) {
    let server = ZookeeperServer::start(Duration::from_secs(2));
    let servers = [format!("127.0.0.1:{}", server.port())];
    (server, spec(json!({ "zookeeper": { "servers": servers } })))
}
