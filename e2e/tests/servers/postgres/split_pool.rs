//! For a moment after a promotion, one PgBouncer has a connection to each primary. The schema is
//! declared lossless, because only then does the new primary extend earlier holds.

use std::time::Duration;

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, acquire_request},
    server::{
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer},
        proxy::TcpProxy,
    },
};
use tokio::{task::JoinSet, time::sleep};
use tokio_postgres::{Client, NoTls};

use super::fixture::{
    EXTENDED, config_at, declare_lossless, open_backend, spawn_backend_at, wait_for_holds,
};

const TTL: Duration = Duration::from_secs(10);

/// A transaction that occupies one of the pool's two connections, so that calls use the other one.
struct OpenTransaction {
    client: Client,
    _connection: JoinSet<Result<(), tokio_postgres::Error>>,
}

impl OpenTransaction {
    async fn begin(pooler: &PgBouncer) -> Self {
        let url = format!("{}?user=postgres", pooler.url());
        let (client, connection) = tokio_postgres::connect(&url, NoTls).await.unwrap();
        let connection = JoinSet::from_iter([connection]);

        client.batch_execute("BEGIN").await.unwrap();
        Self {
            client,
            _connection: connection,
        }
    }

    async fn commit(self) {
        self.client.batch_execute("COMMIT").await.unwrap();
    }

    async fn close_server_connection(self) {
        let terminate = "SELECT pg_terminate_backend(pg_backend_pid())";
        self.client.batch_execute(terminate).await.unwrap_err();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "waits for more than a ttl"]
async fn a_hold_that_was_renewed_at_the_former_primary_stays_locked_at_the_new_one() {
    let former = PostgresServer::start(PostgresOptions::default());
    declare_lossless(&former);
    let primary = former.start_streaming_standby();
    let host = TcpProxy::start(former.port()).await;
    let pooler = PgBouncer::start_through(host.port(), "transaction", 2);

    let sidecar = open_backend(config_at(&pooler.url(), PostgresMode::Row));
    let [first, second] = ["first", "second"].map(|key| acquire_request(key).with_ttl(TTL));
    let first_token = sidecar.acquire_until_granted(&first).await.token;
    let second_token = sidecar.acquire_until_granted(&second).await.token;
    wait_for_holds(&primary, 2).await;

    let at_former = OpenTransaction::begin(&pooler).await;
    let spare = OpenTransaction::begin(&pooler).await;
    primary.promote();
    host.route_to(&[primary.port()]);
    spare.close_server_connection().await;

    // This renewal starts a heartbeat at the new primary.
    assert_eq!(sidecar.renew(&first, first_token).await, EXTENDED);
    assert_eq!(
        primary.select_number("SELECT count(*) FROM pawl.heartbeats"),
        1
    );

    // This one names that heartbeat at the former primary.
    let at_primary = OpenTransaction::begin(&pooler).await;
    at_former.commit().await;
    assert_eq!(sidecar.renew(&second, second_token).await, EXTENDED);
    former.crash();
    at_primary.commit().await;

    for _ in 0..6 {
        assert_eq!(sidecar.renew(&first, first_token).await, EXTENDED);
        assert_eq!(sidecar.renew(&second, second_token).await, EXTENDED);
        sleep(TTL / 5).await;
    }
    let rival = spawn_backend_at(&primary, PostgresMode::Row);
    rival.expect_busy(&acquire_request("second")).await;
}
