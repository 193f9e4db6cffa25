//! Connections that are silent or were dropped: no lease is lost while the server is reachable.

use std::{sync::Arc, time::Duration};

use pawl_backends::redis::{Redis, RedisConfig};
use pawl_e2e::server::proxy::{Fault, Proxy};
use pawl_lock::{
    Backend,
    backend::{BackendEvent, EventHandler, RenewResponse},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    bench::{
        PATIENCE, attempt, attempt_for, backend, configured, refused, release, renewal, server,
        take,
    },
    replicas::replica_of,
};

struct Silent;

impl EventHandler for Silent {
    fn notify(&self, _: BackendEvent) {}
}

async fn behind(proxy: &Proxy) -> Arc<Redis> {
    behind_with_replicas(proxy, 0).await
}

async fn behind_with_replicas(proxy: &Proxy, replicas: u32) -> Arc<Redis> {
    let mut config = RedisConfig::new(format!("redis://127.0.0.1:{}", proxy.port()));
    config.wait_replicas = replicas;
    let backend = configured(config);
    backend.check().await.unwrap();
    backend
}

/// The connection falls silent while a key is held. The renewal succeeds on a new connection within a third of the ttl.
#[tokio::test]
async fn a_renewal_outlives_a_silent_connection() {
    let server = server(&[]);
    let _replica = replica_of(&server, server.port()).await;
    for (seconds, replicas) in [(2, 0), (10, 0), (2, 1)] {
        let ttl = Duration::from_secs(seconds);
        let proxy = Proxy::start(server.port()).await;
        let a = behind_with_replicas(&proxy, replicas).await;
        let connections = proxy.accepted();
        let hold = attempt_for(ttl);
        let granted = take(&a, &hold).await;
        proxy.set(Fault::Stall);
        let start = Instant::now();
        let renewed = timeout(ttl / 3, Backend::renew(&*a, &renewal(&hold, granted))).await;
        let renewed = renewed.expect("it is answered in time").unwrap();
        assert!(
            matches!(renewed, RenewResponse::Extended { .. }),
            "{renewed:?}"
        );
        assert!(
            start.elapsed() > Duration::from_millis(200),
            "the connection was not silent"
        );
        assert_eq!(proxy.accepted(), connections + 1);
        // The release uses the new connection at once.
        assert!(a.release(&release(&hold, granted)).await.unwrap().was_owner);
        assert_eq!(proxy.accepted(), connections + 1);
    }
}

/// An idle connection is probed, so that the next caller finds a working one.
#[tokio::test]
async fn a_silent_connection_is_found_before_it_is_needed() {
    let server = server(&[]);
    let proxy = Proxy::start(server.port()).await;
    let a = behind(&proxy).await;
    let mut running = JoinSet::new();
    running.spawn(Arc::clone(&a).run(Arc::new(Silent)));
    proxy.set(Fault::Stall);
    let start = Instant::now();
    while proxy.accepted() < 2 {
        assert!(start.elapsed() < PATIENCE, "it is never probed");
        sleep(Duration::from_millis(20)).await;
    }
}

/// A delayed call is answered on a second connection. It arrives after the hold has been released, and must not take
/// the key again.
#[tokio::test]
async fn a_call_that_was_overtaken_takes_nothing_later() {
    let server = server(&[]);
    let proxy = Proxy::start(server.port()).await;
    let (a, b) = (behind(&proxy).await, backend(server.url()));
    // First an attempt that is granted and released, then one that is refused.
    for is_held in [false, true] {
        let held = attempt();
        let others = if is_held {
            Some(take(&b, &held).await)
        } else {
            None
        };
        proxy.set(Fault::Delay);
        let late = attempt();
        if let Some(others) = others {
            refused(&a, &late).await;
            b.release(&release(&held, others)).await.unwrap();
        } else {
            let granted = take(&a, &late).await;
            assert!(a.release(&release(&late, granted)).await.unwrap().was_owner);
        }
        let before = server.calls("evalsha");
        proxy.set(Fault::None);
        let start = Instant::now();
        while server.calls("evalsha") == before {
            assert!(start.elapsed() < PATIENCE, "the first call never arrives");
            sleep(Duration::from_millis(10)).await;
        }
        let next = attempt();
        let granted = take(&b, &next).await;
        b.release(&release(&next, granted)).await.unwrap();
    }
}

/// If a connection was dropped while idle or during a call, the next try-lock still succeeds.
#[tokio::test]
async fn tries_after_a_dropped_connection_are_granted() {
    let server = server(&[]);
    let a = backend(server.url());
    for round in 0..45 {
        let hold = attempt();
        let granted = take(&a, &hold).await;
        a.release(&release(&hold, granted)).await.unwrap();
        server.kill_clients();
        if round % 2 == 0 {
            sleep(Duration::from_millis(5)).await;
        }
    }
}
