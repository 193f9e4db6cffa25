//! The link or the server is gone for less and for more than the ttl.

use std::time::Duration;

use pawl_e2e::server::{
    proxy::{Fault, Proxy},
    zookeeper::ZookeeperServer,
};
use pawl_lock::{
    Key,
    backend::{
        AbandonRequest, AbandonResponse, AcquireRequest, QueueEntry, ReleaseRequest, RenewResponse,
    },
};
use tokio::time::{Instant, sleep, timeout};

use crate::backends::zookeeper::bench::{PATIENCE, Sidecar, TICK, TTL, attempt, scope, shared};

#[tokio::test]
async fn a_hold_survives_a_link_that_is_dropped_for_less_than_the_ttl() {
    for time in [TTL / 3, TTL / 3 * 2] {
        survives(time).await;
    }
}

async fn survives(time: Duration) {
    let scope = scope();
    let proxy = Proxy::start(shared().port()).await;
    let (a, b) = (
        Sidecar::at(proxy.port(), &scope),
        Sidecar::at(shared().port(), &scope),
    );
    let hold = attempt();
    let granted = a.take(&hold).await;
    proxy.set(Fault::HoldAll);
    sleep(time).await;
    proxy.cut();
    proxy.set(Fault::None);
    let renewed = a.renewed(&hold, &granted).await;
    assert!(
        matches!(renewed, RenewResponse::Extended { .. }),
        "{renewed:?}"
    );
    b.refused(&attempt()).await;
}

/// The holder's belief ends before the server gives the key to another.
#[tokio::test]
async fn a_hold_ends_with_a_link_that_is_dropped_for_longer_than_the_ttl() {
    let scope = scope();
    let proxy = Proxy::start(shared().port()).await;
    let (a, b) = (
        Sidecar::at(proxy.port(), &scope),
        Sidecar::at(shared().port(), &scope),
    );
    let hold = attempt();
    let granted = a.take(&hold).await;
    let asked = Instant::now();
    let RenewResponse::Extended { valid_for, .. } = a.renewed(&hold, &granted).await else {
        panic!("it is held");
    };
    let believed = valid_for.unwrap_or(TTL);
    assert!(believed > TTL / 3 && believed <= TTL, "{believed:?}");
    proxy.set(Fault::HoldAll);
    let next = b.take_in_the_end(&attempt()).await;
    assert!(asked.elapsed() > believed, "it was freed early");
    assert!(next.token > granted.token);
    sleep((TTL / 3 * 4).saturating_sub(asked.elapsed())).await;
    proxy.cut();
    proxy.set(Fault::None);
    assert_eq!(a.renewed(&hold, &granted).await, RenewResponse::NotOwner);
    a.refused_in_the_end(&attempt()).await;
}

/// A holder and a waiter are as before when the server comes back within the ttl.
#[tokio::test]
async fn a_killed_server_remembers_holder_and_queue() {
    let server = ZookeeperServer::start(TICK);
    let scope = scope();
    let (a, b) = (
        Sidecar::at(server.port(), &scope),
        Sidecar::at(server.port(), &scope),
    );
    let mut hold = attempt();
    hold.ttl = pawl_lock::Ttl::MAX;
    let granted = a.take(&hold).await;
    let mut waiting = attempt();
    waiting.queue_entry = Some(QueueEntry {
        age: Duration::ZERO,
        ttl: Duration::from_mins(1),
        sequence: 0,
    });
    b.refused(&waiting).await;
    server.crash_and_restart();
    let renewed = a.renewed(&hold, &granted).await;
    let RenewResponse::Extended { wanted, .. } = renewed else {
        panic!("{renewed:?}");
    };
    assert!(wanted.is_some(), "the waiter was forgotten");
}

/// A connection that falls silent is replaced while the hold lasts.
#[tokio::test]
async fn a_connection_that_falls_silent_is_replaced() {
    let scope = scope();
    let proxy = Proxy::start(shared().port()).await;
    let a = Sidecar::at(proxy.port(), &scope);
    let hold = attempt();
    let granted = a.take(&hold).await;
    let before = proxy.accepted();
    proxy.set(Fault::Stall);
    let stalled = Instant::now();
    let renewed = a.renewed(&hold, &granted).await;
    assert!(
        matches!(renewed, RenewResponse::Extended { .. }),
        "{renewed:?}"
    );
    assert!(stalled.elapsed() < TTL / 2, "{:?}", stalled.elapsed());
    assert!(proxy.accepted() > before);
}

/// The data of an attempt is delayed on a connection that its sidecar has given up, and arrives after the abandonment.
#[tokio::test]
async fn a_delayed_call_of_an_abandoned_attempt_takes_nothing() {
    let scope = scope();
    let proxy = Proxy::start(shared().port()).await;
    let (a, b) = (
        Sidecar::at(proxy.port(), &scope),
        Sidecar::at(shared().port(), &scope),
    );
    a.take(&AcquireRequest {
        key: Key::try_new("first").unwrap(),
        ..attempt()
    })
    .await;
    for pause in [0, 1, 2, 4, 8, 16] {
        let hold = attempt();
        // The delay begins before the first, or between the first and the second request of the attempt.
        let delayed = async {
            sleep(Duration::from_millis(pause)).await;
            proxy.set(Fault::Delay);
        };
        let (acquired, ()) = tokio::join!(timeout(TTL / 8, a.backend.acquire(&hold)), delayed);
        let abandonment = AbandonRequest {
            key: hold.key.clone(),
            hold: hold.hold,
            mode: hold.mode,
            ttl: hold.ttl,
        };
        let start = Instant::now();
        while a.backend.abandon(&abandonment).await.ok() != Some(AbandonResponse::Settled) {
            assert!(start.elapsed() < PATIENCE, "{acquired:?}");
            sleep(Duration::from_millis(20)).await;
        }
        proxy.set(Fault::None);
        // A later hold on the same connection shows that the delayed data has arrived.
        let next = attempt();
        a.take_in_the_end(&next).await;
        let holders = b.backend.inspect(&hold.key).await.unwrap().holders;
        assert_eq!(holders.len(), 1, "{holders:?}");
        b.refused(&attempt()).await;
        let release = ReleaseRequest {
            remaining_min_hold: Duration::ZERO,
            key: next.key.clone(),
            hold: next.hold,
            mode: next.mode,
            token: holders[0].token.unwrap(),
            next: None,
        };
        assert!(a.backend.release(&release).await.unwrap().was_owner);
    }
}
