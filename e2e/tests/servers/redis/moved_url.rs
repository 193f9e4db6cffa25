//! The `url` moves to a promoted replica, and the former primary keeps running.

use std::time::Duration;

use pawl_backends::redis::RedisConfig;
use pawl_e2e::{
    harness::{BackendHandle, assert_extended},
    server::{proxy::TcpProxy, redis::RedisServer, replication::ReplicationPair},
};
use pawl_lock::backend::RenewResponse;

use super::fixture::{attempt, open_without_pause, start_replica, start_server};
use crate::scenarios::independent_servers::{
    SharedAddress, VISIT_INTERVAL, check_after, skip_time,
};

fn open(port: u16) -> BackendHandle {
    open_without_pause(RedisConfig::new(format!("redis://127.0.0.1:{port}")))
}

/// Returns a primary, and a former replica of it that has been promoted.
async fn start_two_primaries() -> (RedisServer, RedisServer) {
    let former = start_server(&[]);
    let next = start_replica(&former, former.port()).await;
    ReplicationPair([&former, &next]).wait_until_synced();
    next.run::<()>(&["REPLICAOF", "NO", "ONE"]);
    (former, next)
}

mod essential {
    use super::*;

    #[tokio::test]
    async fn the_next_visit_leaves_the_former_primary() {
        let (former, next) = start_two_primaries().await;
        let SharedAddress { proxy, sidecar } = SharedAddress::start(former.port(), open).await;
        let hold = attempt();
        let token = sidecar.acquire_until_granted(&hold).await.token;

        proxy.route_to(&[next.port()]);
        open(proxy.port()).acquire_until_granted(&attempt()).await;
        assert_eq!(check_after(&sidecar, VISIT_INTERVAL).await, None);

        let renewed = sidecar.renew_until_response(&hold, token).await;
        assert_eq!(renewed, RenewResponse::NotOwner);
    }
}

#[tokio::test]
async fn a_former_primary_that_fails_the_check_is_left_too() {
    let (former, next) = start_two_primaries().await;
    let SharedAddress { proxy, sidecar } = SharedAddress::start(former.port(), open).await;

    former.run::<()>(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    proxy.route_to(&[next.port()]);

    assert_eq!(check_after(&sidecar, VISIT_INTERVAL).await, None);
    sidecar.expect_granted(&attempt()).await;
}

/// Only the main connection has been replaced since the move, and it serves as the visit's.
#[tokio::test]
async fn the_connection_for_grants_leaves_too() {
    let (former, next) = start_two_primaries().await;
    let _replica = start_replica(&next, next.port()).await;
    let address = SharedAddress::start(former.port(), |port| {
        open_without_pause(RedisConfig {
            wait_replicas: 1,
            ..RedisConfig::new(format!("redis://127.0.0.1:{port}"))
        })
    })
    .await;

    address.proxy.route_to(&[next.port()]);
    skip_time(VISIT_INTERVAL).await;
    let killed: i64 = former.run(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    assert_eq!(killed, 1);

    assert_eq!(check_after(&address.sidecar, Duration::ZERO).await, None);
    address.sidecar.acquire_until_granted(&attempt()).await;
}

#[tokio::test]
async fn a_visit_of_the_same_server_or_an_error_keeps_the_connection() {
    let (server, other) = start_two_primaries().await;
    let replica = start_replica(&server, server.port()).await;
    let link = TcpProxy::start(server.port()).await;
    let address = SharedAddress::start(link.port(), open).await;
    let hold = attempt();
    let token = address.sidecar.acquire_until_granted(&hold).await.token;

    address
        .assert_no_alarm(&[server.port(), replica.port()])
        .await;

    // The visit reaches another primary, but the main connection cannot read the nonce.
    let other_keys = ["~pawl:*}", "~pawl:*}:[^n]*"];
    server.run::<()>(&[&["ACL", "SETUSER", "default", "resetkeys"][..], &other_keys].concat());
    address.assert_no_alarm(&[other.port()]).await;

    assert_extended(address.sidecar.renew(&hold, token).await);
    assert_eq!((link.accepted_count(), link.open_count()), (1, 1));
}
