//! Tests with connections that go silent or are dropped. No hold may be lost as long as the server
//! is reachable.

use std::time::Duration;

use pawl_backends::redis::RedisConfig;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, assert_extended, wait_for},
    server::proxy::{ProxyFault, TcpProxy},
};
use tokio::time::{Instant, sleep, timeout};

use super::fixture::{attempt, open_backend, open_backend_at, start_replica, start_server};
use crate::scenarios::stalls;

/// Opens a backend that reaches its server through `proxy`, and connects it.
async fn connect_through(proxy: &TcpProxy) -> BackendHandle {
    connect_with_wait_replicas(proxy, 0).await
}

/// Like [`connect_through`], but each write waits for `wait_replicas` replicas to confirm it.
async fn connect_with_wait_replicas(proxy: &TcpProxy, wait_replicas: u32) -> BackendHandle {
    let mut config = RedisConfig::new(format!("redis://127.0.0.1:{}", proxy.port()));
    config.wait_replicas = wait_replicas;
    let sidecar = open_backend(config);
    sidecar.backend.check().await.unwrap();
    sidecar
}

/// The connection goes silent while a key is held. The renewal succeeds on a new connection within
/// a third of the ttl.
#[tokio::test]
async fn a_renewal_survives_a_silent_connection() {
    let server = start_server(&[]);
    let _replica = start_replica(&server, server.port()).await;
    for (ttl_secs, wait_replicas) in [(2, 0), (10, 0), (2, 1)] {
        let ttl = Duration::from_secs(ttl_secs);
        let proxy = TcpProxy::start(server.port()).await;
        let a = connect_with_wait_replicas(&proxy, wait_replicas).await;
        let connections = proxy.accepted_count();
        let hold = attempt().with_ttl(ttl);
        let granted = a.expect_granted(&hold).await;

        proxy.set_fault(ProxyFault::StallExisting);
        let start = Instant::now();
        let renewed = timeout(ttl / 3, a.renew(&hold, granted.token)).await;
        let renewed = renewed.expect("the renewal should get a response in time");
        assert_extended(renewed);
        assert!(
            start.elapsed() > Duration::from_millis(200),
            "the connection was not silent"
        );
        assert_eq!(proxy.accepted_count(), connections + 1);

        // The release reuses the new connection.
        a.expect_released(&hold, granted.token).await;
        assert_eq!(proxy.accepted_count(), connections + 1);
    }
}

#[tokio::test]
async fn silence_after_a_stall_is_noticed_promptly() {
    let server = start_server(&[]);
    let proxy = TcpProxy::start(server.port()).await;
    stalls::assert_silence_is_noticed_promptly(&proxy, &connect_through(&proxy).await).await;
}

/// An idle connection is probed, so that the next caller finds a working one.
#[tokio::test]
async fn a_silent_connection_is_replaced_before_it_is_needed() {
    let server = start_server(&[]);
    let proxy = TcpProxy::start(server.port()).await;
    let mut a = connect_through(&proxy).await;
    a.start_background_task();

    proxy.set_fault(ProxyFault::StallExisting);
    wait_for("the connection to be replaced")
        .until(async || proxy.accepted_count() >= 2)
        .await;
}

/// A delayed call is retried on a second connection. The delayed call arrives after the hold has
/// been released, and must not acquire the key again.
#[tokio::test]
async fn a_delayed_call_acquires_nothing_after_its_retry() {
    let server = start_server(&[]);
    let proxy = TcpProxy::start(server.port()).await;
    let a = connect_through(&proxy).await;
    let b = open_backend_at(server.url());

    // The delayed attempt is granted and released in the first round, and finds the key busy in the
    // second.
    for is_held in [false, true] {
        let held = attempt();
        let other_grant = if is_held {
            Some(b.expect_granted(&held).await)
        } else {
            None
        };

        proxy.set_fault(ProxyFault::DelayExisting);
        let late = attempt();
        if let Some(other_grant) = other_grant {
            a.expect_busy(&late).await;
            b.release(&held, other_grant.token).await;
        } else {
            let granted = a.expect_granted(&late).await;
            a.expect_released(&late, granted.token).await;
        }

        let before = server.call_count("evalsha");
        proxy.set_fault(ProxyFault::None);
        wait_for("the delayed call to arrive")
            .until(async || server.call_count("evalsha") != before)
            .await;

        let next = attempt();
        let granted = b.expect_granted(&next).await;
        b.release(&next, granted.token).await;
    }
}

/// If a connection was dropped while idle or during a call, the next try-lock still succeeds.
#[tokio::test]
async fn try_locks_after_a_dropped_connection_are_granted() {
    let server = start_server(&[]);
    let a = open_backend_at(server.url());
    for round in 0..45 {
        let hold = attempt();
        let granted = a.expect_granted(&hold).await;
        a.release(&hold, granted.token).await;
        server.kill_clients();
        if round % 2 == 0 {
            sleep(Duration::from_millis(5)).await;
        }
    }
}
