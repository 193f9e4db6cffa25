//! Tests with a transaction that keeps one of Pawl's tables locked, as a restore does.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use pawl_backends::postgres::{PostgresConfig, PostgresMode};
use pawl_e2e::{
    harness::{
        AcquireRequestExt as _, BackendHandle, TIMEOUT, abandon_request, acquire_request,
        done_request, release_request, renew_request, ttl, wait_for,
    },
    server::{pgbouncer::PgBouncer, postgres::PostgresServer},
};
use pawl_lock::{BackendToken, backend::AcquireRequest};
use tokio::time::timeout;

use super::fixture::{config_at, during_transaction, open_backend, start_server_with_schema};

/// Returns the configurations for both modes, and for a pooler.
fn configs(server: &PostgresServer, pooler: &PgBouncer) -> [PostgresConfig; 3] {
    let setups = [
        (server.url(), PostgresMode::Advisory),
        (server.url(), PostgresMode::Row),
        (pooler.url(), PostgresMode::Row),
    ];
    setups.map(|(url, mode)| {
        let mut config = config_at(&url, mode);
        config.ttl = ttl(Duration::from_secs(3));
        config
    })
}

/// Makes each kind of call. They fail if they need the locked table.
async fn make_all_calls(sidecar: &BackendHandle, hold: &AcquireRequest, token: BackendToken) {
    let backend = &sidecar.backend;
    let waiter = acquire_request(hold.key.as_str()).queued();
    let done = done_request(hold, token, "run", Duration::from_mins(1));

    drop(backend.check().await);
    drop(backend.renew(&renew_request(hold, token)).await);
    drop(backend.acquire(&waiter).await);
    drop(backend.abandon(&abandon_request(&waiter)).await);
    drop(backend.inspect(&hold.key).await);
    drop(backend.read_mark(&hold.key, None).await);
    drop(backend.change_mark(&done).await);
    drop(backend.release(&release_request(hold, token)).await);
}

/// A server process that waits for a lock outlives its client, so each one would use up a
/// connection until the transaction ends.
#[tokio::test]
async fn no_statement_keeps_waiting_for_a_locked_table() {
    let server = Arc::new(start_server_with_schema());
    let tables = server.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'pawl'");
    assert!(tables.len() >= 9, "{tables:?}");

    for table in tables {
        // A new pooler has new server processes, which have to lock more to fill their caches.
        let pooler = PgBouncer::start(&server, "transaction", 8);
        let mut holders = Vec::new();
        for (number, config) in configs(&server, &pooler).into_iter().enumerate() {
            let sidecar = open_backend(config);
            let hold = acquire_request(&format!("{table}/{number}"));
            let granted = sidecar.acquire_until_granted(&hold).await;
            holders.push((sidecar, hold, granted.token));
        }

        during_transaction(&server, &format!("LOCK pawl.{table}"), async {
            let calls = holders
                .iter()
                .map(|(sidecar, hold, token)| make_all_calls(sidecar, hold, *token));
            let first_checks = configs(&server, &pooler)
                .map(async |config| drop(open_backend(config).backend.check().await));
            let all = async { tokio::join!(join_all(calls), join_all(first_checks)) };
            assert!(timeout(TIMEOUT, all).await.is_ok(), "{table}: a call hangs");

            let waiting = "SELECT query FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
            wait_for(&format!("no session to wait for {table}"))
                .until_ok(async || match server.sql(waiting) {
                    queries if queries.is_empty() => Ok(()),
                    queries => Err(queries),
                })
                .await;
        })
        .await;
    }
}

#[tokio::test]
async fn the_error_names_the_locked_table_as_a_cause() {
    let server = Arc::new(start_server_with_schema());
    let sidecar = open_backend(config_at(&server.url(), PostgresMode::Advisory));

    during_transaction(&server, "LOCK pawl.locks", async {
        let error = sidecar.expect_error(&acquire_request("k")).await;
        let message = error.to_string();
        assert!(message.contains("the key or its table"), "{message}");
    })
    .await;

    sidecar.acquire_until_granted(&acquire_request("k")).await;
}
