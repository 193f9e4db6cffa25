//! Tests in which the network or the server is unavailable, for less or for more than the ttl.

use std::time::Duration;

use pawl_e2e::{
    harness::{AcquireRequestExt as _, abandon_request, assert_busy, assert_extended, wait_for},
    server::{
        proxy::{ProxyFault, TcpProxy},
        zookeeper::ZookeeperServer,
    },
};
use pawl_lock::{
    Ttl,
    backend::{AbandonResponse, RenewResponse},
};
use tokio::time::{Instant, sleep, timeout};

use super::fixture::{TICK, TTL, attempt, shared_server, spawn_backend_at, unique_scope};
use crate::scenarios::stalls;

#[tokio::test]
async fn a_hold_survives_a_partition_shorter_than_the_ttl() {
    for outage in [TTL / 3, TTL / 3 * 2] {
        assert_hold_survives_partition(outage).await;
    }
}

async fn assert_hold_survives_partition(outage: Duration) {
    let scope = unique_scope();
    let proxy = TcpProxy::start(shared_server().port()).await;
    let a = spawn_backend_at(proxy.port(), &scope);
    let b = spawn_backend_at(shared_server().port(), &scope);
    let hold = attempt();
    let granted = a.expect_granted(&hold).await;

    proxy.set_fault(ProxyFault::DelayAll);
    sleep(outage).await;
    proxy.close_connections();
    proxy.set_fault(ProxyFault::None);

    let renewed = a.renew_until_response(&hold, granted.token).await;
    assert_extended(renewed);
    b.expect_busy(&attempt()).await;
}

/// The holder's deadline passes before the server grants the key to another sidecar.
#[tokio::test]
async fn a_hold_is_lost_in_a_partition_longer_than_the_ttl() {
    let scope = unique_scope();
    let proxy = TcpProxy::start(shared_server().port()).await;
    let a = spawn_backend_at(proxy.port(), &scope);
    let b = spawn_backend_at(shared_server().port(), &scope);

    let hold = attempt();
    let granted = a.expect_granted(&hold).await;

    let requested_at = Instant::now();
    let RenewResponse::Extended { valid_for, .. } =
        a.renew_until_response(&hold, granted.token).await
    else {
        panic!("the hold was lost");
    };
    let validity = valid_for.unwrap_or(TTL);
    assert!(validity > TTL / 3 && validity <= TTL, "{validity:?}");

    proxy.set_fault(ProxyFault::DelayAll);
    let next = b.acquire_until_granted(&attempt()).await;
    assert!(requested_at.elapsed() > validity, "the key was freed early");
    assert!(next.token > granted.token);

    sleep((TTL / 3 * 4).saturating_sub(requested_at.elapsed())).await;
    proxy.close_connections();
    proxy.set_fault(ProxyFault::None);
    assert_eq!(
        a.renew_until_response(&hold, granted.token).await,
        RenewResponse::NotOwner
    );
    assert_busy(a.acquire_until_response(&attempt()).await);
}

/// The holder and the waiter are both still there if the server restarts within the ttl.
#[tokio::test]
async fn a_killed_server_remembers_holder_and_queue() {
    let server = ZookeeperServer::start(TICK);
    let scope = unique_scope();
    let a = spawn_backend_at(server.port(), &scope);
    let b = spawn_backend_at(server.port(), &scope);

    let hold = attempt().with_ttl(Ttl::MAX.as_duration());
    let granted = a.expect_granted(&hold).await;
    b.expect_busy(&attempt().queued()).await;

    server.crash_and_restart();
    let renewed = a.renew_until_response(&hold, granted.token).await;
    let RenewResponse::Extended { remote_waiter, .. } = renewed else {
        panic!("{renewed:?}");
    };
    assert!(remote_waiter.is_some(), "the waiter was forgotten");
}

/// A connection that goes silent is replaced before the hold expires.
#[tokio::test]
async fn a_silent_connection_is_replaced() {
    let scope = unique_scope();
    let proxy = TcpProxy::start(shared_server().port()).await;
    let a = spawn_backend_at(proxy.port(), &scope);
    let hold = attempt();
    let granted = a.expect_granted(&hold).await;
    let before = proxy.accepted_count();

    proxy.set_fault(ProxyFault::StallExisting);
    let stalled = Instant::now();
    let renewed = a.renew_until_response(&hold, granted.token).await;
    assert_extended(renewed);

    assert!(stalled.elapsed() < TTL / 2, "{:?}", stalled.elapsed());
    assert!(proxy.accepted_count() > before);
}

#[tokio::test]
async fn silence_after_a_stall_is_noticed_promptly() {
    let proxy = TcpProxy::start(shared_server().port()).await;
    let sidecar = spawn_backend_at(proxy.port(), &unique_scope());
    stalls::assert_silence_is_noticed_promptly(&proxy, &sidecar).await;
}

/// The requests of an attempt are delayed on a connection that the sidecar has discarded, and
/// arrive after the attempt was abandoned.
#[tokio::test]
async fn a_delayed_call_of_an_abandoned_attempt_acquires_nothing() {
    let scope = unique_scope();
    let proxy = TcpProxy::start(shared_server().port()).await;
    let a = spawn_backend_at(proxy.port(), &scope);
    let b = spawn_backend_at(shared_server().port(), &scope);
    a.expect_granted(&attempt().with_key("first")).await;

    for delay_after_ms in [0, 1, 2, 4, 8, 16] {
        let hold = attempt();
        // The delay starts either before the attempt's first request or between its first and
        // second.
        let start_delay = async {
            sleep(Duration::from_millis(delay_after_ms)).await;
            proxy.set_fault(ProxyFault::DelayExisting);
        };
        let (acquired, ()) = tokio::join!(timeout(TTL / 8, a.backend.acquire(&hold)), start_delay);

        let abandon = abandon_request(&hold);
        wait_for(&format!("the attempt to be settled after {acquired:?}"))
            .until(async || {
                matches!(
                    a.backend.abandon(&abandon).await,
                    Ok(AbandonResponse::Settled)
                )
            })
            .await;

        proxy.set_fault(ProxyFault::None);
        // A later grant on the same connection proves that the delayed requests have arrived.
        let next = attempt();
        a.acquire_until_granted(&next).await;
        let holders = b.inspect(&hold.key).await.holders;
        assert_eq!(holders.len(), 1, "{holders:?}");
        b.expect_busy(&attempt()).await;
        a.expect_released(&next, holders[0].token.unwrap()).await;
    }
}
