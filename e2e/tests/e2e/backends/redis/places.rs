//! Places in the queue and their cleanup.

use std::time::Duration;

use pawl_e2e::server::redis::RedisServer;
use pawl_lock::{
    Backend,
    backend::{AcquireRequest, QueueEntry},
};
use tokio::time::{Instant, sleep};

use super::bench::{PATIENCE, attempt, backend, refused, release, server, take};

const ENTRIES: &str = "pawl:{faults/redis|key/a}:e";

fn with_place(keep: Duration) -> AcquireRequest {
    AcquireRequest {
        queue_entry: Some(QueueEntry {
            age: Duration::ZERO,
            ttl: keep,
            sequence: 0,
        }),
        ..attempt()
    }
}

/// The members that put the places in order.
fn places(server: &RedisServer) -> Vec<String> {
    server.run(&["ZRANGE", ENTRIES, "(q", "(r", "BYLEX"])
}

/// An unused place expires even if no other call for the key arrives, and leaves nothing behind.
#[tokio::test]
async fn an_abandoned_place_expires() {
    let server = server(&[]);
    let (a, b) = (backend(server.url()), backend(server.url()));
    let hold = attempt();
    let granted = take(&a, &hold).await;
    refused(&b, &with_place(Duration::from_millis(600))).await;
    refused(&b, &with_place(Duration::from_millis(100))).await;
    let start = Instant::now();
    while server.run::<bool>(&["EXISTS", ENTRIES]) {
        assert!(start.elapsed() < PATIENCE, "the queue stays");
        sleep(Duration::from_millis(10)).await;
    }
    assert!(
        start.elapsed() > Duration::from_millis(300),
        "it went early"
    );
    refused(&b, &with_place(PATIENCE)).await;
    assert_eq!(places(&server).len(), 1);
    a.release(&release(&hold, granted)).await.unwrap();
}

/// A release grants the key to the first waiter if its sidecar is connected. Otherwise the key stays free, reserved until the
/// place expires: a hold of a sidecar that is gone would last longer.
#[tokio::test]
async fn a_release_grants_the_key_to_a_waiter_that_is_connected() {
    let server = server(&[]);
    let a = backend(server.url());
    for is_connected in [false, true] {
        let b = backend(server.url());
        let hold = attempt();
        let granted = take(&a, &hold).await;
        let waiting = with_place(Duration::from_secs(1));
        refused(&b, &waiting).await;
        let place = places(&server).pop().unwrap();
        let channel = format!("pawl:ch:{}", place.rsplit(' ').nth(1).unwrap());
        let b = is_connected.then_some(b);
        let start = Instant::now();
        while is_connected
            != (server
                .run::<(String, u32)>(&["PUBSUB", "NUMSUB", &channel])
                .1
                > 0)
        {
            assert!(start.elapsed() < PATIENCE, "the subscription stays");
            sleep(Duration::from_millis(10)).await;
        }
        a.release(&release(&hold, granted)).await.unwrap();
        let holders = a.inspect(&hold.key).await.unwrap().holders.len();
        assert_eq!(holders, usize::from(is_connected));
        if let Some(b) = b {
            let granted = take(&b, &waiting).await;
            b.release(&release(&waiting, granted)).await.unwrap();
        } else {
            sleep(Duration::from_secs(1)).await;
        }
    }
}
