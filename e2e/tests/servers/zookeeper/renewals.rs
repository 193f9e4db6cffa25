//! Tests of the cost of renewing many holds.

use futures::future::join_all;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, TIMEOUT, wait_for},
    server::zookeeper::ZookeeperServer,
};
use pawl_lock::backend::RenewResponse;
use tokio::{
    task::block_in_place,
    time::{Instant, sleep},
};

use super::fixture::{TICK, TTL, attempt, spawn_backend_at, unique_scope};

/// The renewals of all holds share one write and need no reads. They still report a waiter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewals_cost_one_write_for_all_holds() {
    const HOLDS: usize = 200;
    const ROUNDS: u32 = 8;
    let server = block_in_place(|| ZookeeperServer::start(TICK));
    let scope = unique_scope();
    let a = spawn_backend_at(server.port(), &scope);
    let b = spawn_backend_at(server.port(), &scope);

    let mut holds = Vec::new();
    for number in 0..HOLDS {
        let hold = attempt()
            .with_key(&format!("held/{number}"))
            .with_ttl(TIMEOUT * 3);
        let granted = a.expect_granted(&hold).await;
        // The first renewal attaches the hold to the heartbeat.
        a.renew_until_response(&hold, granted.token).await;
        holds.push((hold, granted));
    }

    // Wait for the last watches to start.
    sleep(TTL / 10).await;

    let before = server.request_count();
    let start = Instant::now();
    for _ in 0..ROUNDS {
        let renewals = holds
            .iter()
            .map(|(hold, granted)| a.renew_until_response(hold, granted.token));
        for renewed in join_all(renewals).await {
            let RenewResponse::Extended { remote_waiter, .. } = renewed else {
                panic!("{renewed:?}");
            };
            assert_eq!(remote_waiter, None);
        }
        sleep(TTL / 10).await;
    }

    let requests = server.request_count() - before;
    // Each of the two sidecars sends at most one write or ping per round. Reading the server's
    // status is a request too.
    let elapsed_rounds = start.elapsed().as_millis() / (TTL / 10).as_millis();
    let max_requests = usize::try_from(elapsed_rounds * 2 + 3).unwrap();
    assert!(
        requests <= max_requests,
        "{requests} requests, expected at most {max_requests}"
    );

    let (hold, granted) = &holds[7];
    let waiting = attempt()
        .with_key(hold.key.as_str())
        .queued_with_ttl(TIMEOUT);
    b.expect_busy(&waiting).await;
    wait_for("a renewal to report the waiter")
        .until_ok(
            async || match a.renew_until_response(hold, granted.token).await {
                RenewResponse::Extended {
                    remote_waiter: Some(_),
                    ..
                } => Ok(()),
                other => Err(other),
            },
        )
        .await;
}
