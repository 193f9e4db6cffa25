//! The cost of renewals for many holds.

use std::time::Duration;

use futures::future::join_all;
use pawl_e2e::server::zookeeper::ZookeeperServer;
use pawl_lock::{
    Key, Ttl,
    backend::{AcquireRequest, QueueEntry, RenewResponse},
};
use tokio::{
    task::block_in_place,
    time::{Instant, sleep},
};

use crate::backends::zookeeper::bench::{PATIENCE, Sidecar, TICK, TTL, attempt, scope};

/// The renewals of all holds share one write and read nothing. A waiter is noticed nevertheless.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewals_cost_one_write_for_all_holds() {
    const HOLDS: usize = 200;
    const ROUNDS: u32 = 8;
    let server = block_in_place(|| ZookeeperServer::start(TICK));
    let scope = scope();
    let (a, b) = (
        Sidecar::at(server.port(), &scope),
        Sidecar::at(server.port(), &scope),
    );
    let mut holds = Vec::new();
    for number in 0..HOLDS {
        let hold = AcquireRequest {
            key: Key::try_new(&format!("held/{number}")).unwrap(),
            ttl: Ttl::try_new(PATIENCE * 3).unwrap(),
            ..attempt()
        };
        let granted = a.take(&hold).await;
        // The first renewal attaches the hold to the heartbeat.
        a.renewed(&hold, &granted).await;
        holds.push((hold, granted));
    }
    // The last watches begin.
    sleep(TTL / 10).await;
    let (before, start) = (server.received(), Instant::now());
    for _ in 0..ROUNDS {
        let renewals = holds.iter().map(|(hold, granted)| a.renewed(hold, granted));
        for renewed in join_all(renewals).await {
            let RenewResponse::Extended { wanted, .. } = renewed else {
                panic!("{renewed:?}");
            };
            assert_eq!(wanted, None);
        }
        sleep(TTL / 10).await;
    }
    let requests = server.received() - before;
    // Of both sidecars: a write or a ping in each round at most. The status is a request too.
    let tenths = start.elapsed().as_millis() / (TTL / 10).as_millis();
    let most = usize::try_from(tenths * 2 + 3).unwrap();
    assert!(requests <= most, "{requests} requests, not {most}");

    let (hold, granted) = &holds[7];
    let waiting = AcquireRequest {
        key: hold.key.clone(),
        queue_entry: Some(QueueEntry {
            age: Duration::ZERO,
            ttl: PATIENCE,
            sequence: 0,
        }),
        ..attempt()
    };
    b.refused(&waiting).await;
    let asked = Instant::now();
    loop {
        let renewed = a.renewed(hold, granted).await;
        if matches!(
            renewed,
            RenewResponse::Extended {
                wanted: Some(_),
                ..
            }
        ) {
            break;
        }
        assert!(asked.elapsed() < PATIENCE, "{renewed:?}");
        sleep(Duration::from_millis(20)).await;
    }
}
