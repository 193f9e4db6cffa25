//! Tests that many waiters cost no holder its lease, and keep their places.

use std::time::Duration;

use futures::future::join_all;
use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    server::{
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer, multi_host_url},
        proxy::TcpProxy,
    },
    sidecar::{
        SidecarProcess,
        requests::{acquire, call, metric, send_request},
    },
};
use tokio::time::sleep;

use crate::postgres::fixture::{start_sidecar, wait_for_waiters};

const WAITERS: u64 = 200;

/// A pod at `url` holds 20 keys, and waits for 200 others for three ttls. `slow_down` runs once
/// all of them are queued.
async fn assert_waiters_are_harmless(
    server: &PostgresServer,
    url: &str,
    mode: PostgresMode,
    slow_down: impl FnOnce(),
) {
    let other = start_sidecar(&server.url(), PostgresMode::Advisory).await;
    let pod = start_sidecar(url, mode).await;
    let own = join_all((0..20).map(async |n| acquire(&pod, &format!("own/{n}"), "").await)).await;

    let mut wanted = Vec::new();
    for number in 0..WAITERS {
        let key = format!("wanted/{number}");
        let (lease, _) = acquire(&other, &key, "").await;
        let waiting = send_request(pod.api, "POST", &SidecarProcess::lock_path(&key), "");
        wanted.push((lease, waiting));
    }
    wait_for_waiters(server, WAITERS).await;
    slow_down();

    // The first two ttls are for the polls to adapt.
    sleep(Duration::from_secs(20)).await;
    let mut fewest_entries = WAITERS;
    for _ in 0..10 {
        sleep(Duration::from_secs(1)).await;
        let entries = "SELECT count(*) FROM pawl.waiters WHERE keep_until > now()";
        fewest_entries = fewest_entries.min(server.select_number(entries));
    }
    println!("at least {fewest_entries} of {WAITERS} queue entries were alive");
    assert_eq!(metric(&pod, "pawl_leases_lost_total").await, 0);
    assert!(fewest_entries >= WAITERS * 9 / 10, "{fewest_entries}");

    for (lease, _) in own {
        assert_eq!(call(&pod, "DELETE", &lease, "").await.status, 204);
    }
    for (lease, _) in &wanted {
        assert_eq!(call(&other, "DELETE", lease, "").await.status, 204);
    }
    for (_, waiting) in wanted {
        assert_eq!(waiting.response().await.status, 200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn waiters_behind_a_distant_pooler_cost_no_lease() {
    let server = PostgresServer::start(PostgresOptions::default());
    let pooler = PgBouncer::start(&server, "transaction", 10);
    let distance = TcpProxy::start_with_delay(pooler.port(), Duration::from_millis(50)).await;

    let url = multi_host_url([distance.port()]);
    assert_waiters_are_harmless(&server, &url, PostgresMode::Row, || {}).await;
}

/// A long transaction makes each poll slow, but only after minutes. A sleep has that effect at
/// once.
#[tokio::test]
async fn waiters_on_a_slow_server_cost_no_lease() {
    let server = PostgresServer::start(PostgresOptions::default());
    let slow_down = || {
        server.sql(
            "DO $$ BEGIN EXECUTE replace(pg_get_functiondef('pawl.poll_queue'::regproc), \
             'BEGIN', 'BEGIN PERFORM pg_sleep(0.02);'); END $$",
        );
    };
    assert_waiters_are_harmless(&server, &server.url(), PostgresMode::Advisory, slow_down).await;
}
