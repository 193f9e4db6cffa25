//! Tests of a leader with many standbys.

use pawl_e2e::{
    server::{proxy::TcpProxy, zookeeper::ZookeeperServer},
    sidecar::SidecarProcess,
};
use serde_json::json;

use super::fixture::{TICK, shared_server, spawn_backend_at, unique_scope};
use crate::scenarios::standbys::{a_poll_finds_a_release, idle_traffic};

mod alone {
    use super::*;

    #[tokio::test]
    #[ignore = "runs 50 sidecars for a minute"]
    async fn idle_standbys_cause_little_traffic() {
        let server = ZookeeperServer::start(TICK);
        let proxy = TcpProxy::start(server.port()).await;
        let spec = json!({"backend": ZookeeperServer::backend_at([proxy.port()])});

        let traffic = idle_traffic(&proxy, 50, async || SidecarProcess::start(&spec).await).await;
        assert!(traffic <= 400, "{traffic} kB/s");
    }
}

#[tokio::test]
async fn a_lost_notification_costs_one_poll() {
    let scope = unique_scope();
    let [leader, standbys] = [(); 2].map(|()| spawn_backend_at(shared_server().port(), &scope));
    a_poll_finds_a_release(leader, standbys).await;
}
