//! Tests with Cluster primaries that are not reached at the address that they report.

use std::time::Duration;

use pawl_backends::redis::RedisConfig;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, ttl, wait_for},
    server::{proxy::TcpProxy, redis_cluster::RedisClusterSet},
};

use super::{SHORT_TTL, topologies::NO_FAILOVER};
use crate::redis::fixture::{attempt, open_cluster_backend};

fn open_cluster(seeds: Vec<String>) -> BackendHandle {
    let config = RedisConfig {
        ttl: ttl(SHORT_TTL),
        ..RedisConfig::new("")
    };
    open_cluster_backend(config, seeds)
}

/// Asserts that keys on all primaries are granted at the first try.
async fn expect_all_granted(sidecar: &BackendHandle) {
    for number in 0..30 {
        let hold = attempt()
            .with_key(&format!("order/{number}/{}", rand::random::<u32>()))
            .with_ttl(SHORT_TTL);
        sidecar.expect_granted(&hold).await;
    }
}

/// Each of them goes on naming its first address.
#[tokio::test]
async fn primaries_that_restart_at_new_addresses_grant_again() {
    let set = RedisClusterSet::start(NO_FAILOVER);
    let running = open_cluster(set.addresses());
    expect_all_granted(&running).await;

    for primary in set.primaries() {
        set.move_node(primary, set.unused_host());
        set.wait_until_up();
        wait_for("the end of the pause")
            .every(Duration::from_millis(100))
            .until_ok(async || match running.backend.check().await {
                Ok(findings) if findings.iter().all(|it| !it.is_fatal) => Ok(()),
                other => Err(other),
            })
            .await;

        expect_all_granted(&open_cluster(vec![primary.address()])).await;
        expect_all_granted(&running).await;
    }
}

/// Such a seed may be a Service, which leads to another node each time.
#[tokio::test]
async fn a_seed_is_not_taken_for_the_address_of_its_node() {
    let set = RedisClusterSet::start(NO_FAILOVER);
    let service = TcpProxy::start(set.primaries()[0].port()).await;

    let sidecar = open_cluster(vec![format!("127.0.0.1:{}", service.port())]);
    expect_all_granted(&sidecar).await;

    assert_eq!(service.accepted_count(), 1);
}
