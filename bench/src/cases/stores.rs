//! Measures one connection to etcd and to ZooKeeper, each against its standard lock client.

use std::time::Duration;

use pawl_e2e::{
    server::{etcd::EtcdServer, zookeeper::ZookeeperServer},
    sidecar::SidecarProcess,
};
use serde_json::{Value, json};

use super::policy_spec;
use crate::{
    Error,
    api_client::ApiClient,
    bench::Bench,
    cycles::{CycleRunner, compare_cold_and_repeated},
    peers::PeerProcess,
};

pub(super) async fn measure_etcd(bench: &mut Bench) -> Result<(), Error> {
    let (server, spec) = start_etcd();
    let sidecar = SidecarProcess::start(&spec).await;
    let mut peer = PeerProcess::go(bench, "concurrency", &server.url())?;

    compare_cold_and_repeated(
        bench,
        "etcd",
        &mut ApiClient::connect_to(&sidecar).await?,
        "`concurrency`",
        &mut peer,
    )
    .await
}

pub(super) async fn measure_zookeeper(bench: &mut Bench) -> Result<(), Error> {
    let (server, spec) = start_zookeeper();
    let sidecar = SidecarProcess::start(&spec).await;
    let mut peer = PeerProcess::curator(bench, &format!("127.0.0.1:{}", server.port()))?;
    let mut client = ApiClient::connect_to(&sidecar).await?;

    // Warm up the JIT compilers of the server and of the Java client.
    peer.run(bench.settings.cycles, None).await?;
    client.run(bench.settings.cycles, None).await?;

    compare_cold_and_repeated(bench, "zookeeper", &mut client, "Curator", &mut peer).await
}

/// Starts etcd, and returns it with a policy spec for it.
pub(super) fn start_etcd() -> (EtcdServer, Value) {
    let server = EtcdServer::start();
    let spec = policy_spec(json!({ "etcd": { "endpoints": [server.url()] } }));
    (server, spec)
}

/// Starts ZooKeeper, and returns it with a policy spec for it.
pub(super) fn start_zookeeper() -> (ZookeeperServer, Value) {
    let server = ZookeeperServer::start(Duration::from_secs(2));
    let servers = [format!("127.0.0.1:{}", server.port())];
    (
        server,
        policy_spec(json!({ "zookeeper": { "servers": servers } })),
    )
}
