//! Measures Pawl on etcd and on ZooKeeper, each against its standard lock client.

use std::time::Duration;

use pawl_e2e::{
    server::{etcd::EtcdServer, zookeeper::ZookeeperServer},
    sidecar::SidecarProcess,
};
use serde_json::Value;

use super::{one_hop_to, policy_spec};
use crate::{
    Error,
    bench::Bench,
    compare::{Comparison, Workload},
    peers::PeerProcess,
};

pub(super) async fn measure_etcd(bench: &mut Bench) -> Result<(), Error> {
    let server = EtcdServer::start();
    let peer = PeerProcess::go(bench)?;
    measure(
        bench,
        peer,
        ("etcd", "concurrency"),
        server.port(),
        etcd_spec,
    )
    .await
}

pub(super) async fn measure_zookeeper(bench: &mut Bench) -> Result<(), Error> {
    let server = start_zookeeper();
    let peer = PeerProcess::java(bench)?;
    let names = ("zookeeper", "curator");
    measure(bench, peer, names, server.port(), zookeeper_spec).await
}

/// Measures the server on `port`, one hop away.
async fn measure(
    bench: &mut Bench,
    mut peer: PeerProcess,
    (server, theirs): (&str, &str),
    port: u16,
    spec: fn(u16) -> Value,
) -> Result<(), Error> {
    let (port, _relay) = one_hop_to(port).await?;
    let sidecar = SidecarProcess::start(&spec(port)).await;
    peer.open("lean", "lean", sidecar.api).await?;
    peer.open(theirs, theirs, format!("127.0.0.1:{port}"))
        .await?;

    // Warm up the JIT compilers of Java.
    for client in ["lean", theirs] {
        let command = format!("cycles {client} {} 0 0", bench.settings.cycles);
        peer.send::<3>(&command).await?;
    }

    let comparison = Comparison {
        row: &format!("{server}-hop-fresh"),
        workload: Workload::FreshKey,
        ours: "lean",
        sidecars: &[&sidecar],
        theirs,
    };
    comparison.run(bench, &mut peer).await
}

pub(super) fn start_zookeeper() -> ZookeeperServer {
    ZookeeperServer::start(Duration::from_secs(2))
}

/// Returns a policy spec for the etcd on a local port.
pub(super) fn etcd_spec(port: u16) -> Value {
    policy_spec(EtcdServer::backend_at([port]))
}

/// Returns a policy spec for the ZooKeeper on a local port.
pub(super) fn zookeeper_spec(port: u16) -> Value {
    policy_spec(ZookeeperServer::backend_at([port]))
}
