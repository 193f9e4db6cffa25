//! Tests with sidecars whose wall clocks are wrong by weeks.

use pawl_backends::etcd::{Etcd, EtcdConfig};
use pawl_e2e::server::etcd::EtcdServer;

use super::fixture;
use crate::scenarios::clocks::{UNUSED_AFTER, assert_wrong_clocks_are_harmless};

#[tokio::test]
async fn wrong_clocks_are_harmless() {
    let server = EtcdServer::start();
    assert_wrong_clocks_are_harmless(|clock| {
        let config = EtcdConfig {
            clock,
            unused_after: UNUSED_AFTER,
            ..fixture::config(server.url())
        };
        Etcd::open(config).unwrap()
    })
    .await;
}
