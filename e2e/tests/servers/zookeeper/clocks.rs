//! Tests with sidecars whose wall clocks are wrong by weeks.

use std::time::Duration;

use pawl_backends::zookeeper::{Zookeeper, ZookeeperConfig};
use pawl_e2e::server::zookeeper::ZookeeperServer;

use super::fixture;
use crate::scenarios::clocks::{UNUSED_AFTER, assert_wrong_clocks_are_harmless, scope};

#[tokio::test]
async fn wrong_clocks_are_harmless() {
    let server = ZookeeperServer::start(Duration::from_millis(500));
    assert_wrong_clocks_are_harmless(|clock| {
        Zookeeper::open(ZookeeperConfig {
            clock,
            unused_after: UNUSED_AFTER,
            ..fixture::config(&[server.port()], &scope())
        })
    })
    .await;
}
