//! Runs the race of the demo on this backend.

use std::time::Duration;

use pawl_e2e::server::zookeeper::ZookeeperServer;

use crate::scenarios::race::assert_race_passes;

#[test]
fn it_passes() {
    let tick = Duration::from_millis(500);
    let server = ZookeeperServer::start(tick);
    let url = format!("zookeeper://127.0.0.1:{}", server.port());
    assert_race_passes(&url, "zookeeper");
}
