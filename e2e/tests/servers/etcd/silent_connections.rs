//! Tests with a connection that goes silent, while the server is reachable over new ones.

use std::time::Duration;

use pawl_e2e::{
    harness::wait_for,
    server::{
        etcd::EtcdServer,
        proxy::{ProxyFault, TcpProxy},
    },
    stalls::StallMeter,
};
use pawl_lock::backend::BackendEvent;
use tokio::time::Instant;

use super::fixture::spawn_backend_at;
use crate::scenarios::stalls;

#[tokio::test]
async fn silence_after_a_stall_is_noticed_promptly() {
    let server = EtcdServer::start();
    let proxy = TcpProxy::start(server.port()).await;
    let sidecar = spawn_backend_at(format!("http://127.0.0.1:{}", proxy.port()));
    stalls::assert_silence_is_noticed_promptly(&proxy, &sidecar).await;
}

/// A ping is sent after 6 s, and may take 3 s. Only a password gives it the timeout of a login.
#[tokio::test]
async fn a_ping_finds_an_idle_connection_that_is_silent() {
    let server = EtcdServer::start();
    let proxy = TcpProxy::start(server.port()).await;
    let sidecar = spawn_backend_at(format!("http://127.0.0.1:{}", proxy.port()));
    sidecar
        .expect_event(|event| *event == BackendEvent::Resync)
        .await;
    sidecar.backend.check().await.unwrap();

    let connections = proxy.accepted_count();
    proxy.set_fault(ProxyFault::StallExisting);
    let start = Instant::now();
    let stalls = StallMeter::start();
    wait_for("the connection to be replaced")
        .until(async || proxy.accepted_count() > connections)
        .await;

    let took = start.elapsed();
    assert!(took < Duration::from_secs(13) + stalls.total(), "{took:?}");
}
