//! Tests of holds that share the tokens of one millisecond. The key's tokens are ahead of the
//! clock, as they are after a recovery, so the results do not depend on the machine.

use std::{sync::Arc, time::Duration};

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, acquire_request, use_key_rapidly},
    samples::read_samples,
    server::{
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer},
    },
};
use pawl_lock::{BackendToken, lease::LockMode};
use tokio::time::sleep;

use super::fixture::{config_at, during_transaction, open_backend, start_server_with_schema};

/// A time in the year 2096.
const AHEAD: u64 = 4_000_000_000_000;

fn start_server_ahead() -> PostgresServer {
    let server = start_server_with_schema();
    server.sql(&format!("UPDATE pawl.epochs SET token_floor = {AHEAD}"));
    server
}

/// Takes three shared holds of the key `k`: one with a whole millisecond, and two with blocks.
async fn take_three_holds(url: &str) -> Vec<BackendToken> {
    let sidecar = open_backend(config_at(url, PostgresMode::Row));
    let mut tokens = Vec::new();
    for _ in 0..3 {
        let hold = acquire_request("k").with_mode(LockMode::Shared);
        let token = sidecar.expect_granted(&hold).await.token;
        assert_eq!(sidecar.expect_granted(&hold).await.token, token);
        tokens.push(token);
    }

    let blocks: Vec<_> = tokens.iter().map(|token| token.block()).collect();
    assert_eq!(blocks, [0, 1, 2]);
    tokens
}

async fn assert_thirty_grants_use_one_millisecond(url: &str, mode: PostgresMode) {
    let shared = || acquire_request("k").with_mode(LockMode::Shared);

    let advance = use_key_rapidly(&open_backend(config_at(url, mode)), shared).await;

    assert!(advance <= Duration::from_millis(3), "{advance:?}");
}

#[tokio::test]
async fn thirty_grants_use_the_tokens_of_one_millisecond_behind_a_pooler() {
    let server = start_server_ahead();
    let pooler = PgBouncer::start(&server, "transaction", 1);
    assert_thirty_grants_use_one_millisecond(&pooler.url(), PostgresMode::Row).await;
}

/// Otherwise a retained key would be acquired again after 32 leases, for an hour after a recovery.
#[tokio::test]
async fn a_key_that_is_not_busy_gets_whole_milliseconds() {
    let server = start_server_ahead();
    let sidecar = open_backend(config_at(&server.url(), PostgresMode::Advisory));
    let hold = acquire_request("k");
    let token = sidecar.expect_granted(&hold).await.token;

    sleep(Duration::from_millis(5)).await;
    let next = acquire_request("k");
    sidecar.release_with_next(&hold, token, next.clone()).await;

    let whole = BackendToken::try_new(token.millis() + 1).unwrap();
    assert_eq!(sidecar.expect_granted(&next).await.token, whole);
}

/// A block that a crash has lost must not be granted again.
#[tokio::test]
async fn no_millisecond_is_shared_across_epochs() {
    let server = start_server_ahead();
    let last = take_three_holds(&server.url()).await[2];
    server.sql("UPDATE pawl.epochs SET number = number + 1");

    let sidecar = open_backend(config_at(&server.url(), PostgresMode::Row));
    let hold = acquire_request("k").with_mode(LockMode::Shared);
    let token = sidecar.expect_granted(&hold).await.token;

    assert!(token.millis() > last.millis() + 65_536, "{token}");
}

#[tokio::test]
async fn a_reader_of_a_released_view_does_not_keep_the_upgrade_out() {
    for schema in read_samples("postgres-schema.sql") {
        let server = Arc::new(PostgresServer::start(PostgresOptions::default()));
        server.sql(&schema);

        during_transaction(&server, "SELECT FROM pawl.holds", async {
            let sidecar = open_backend(config_at(&server.url(), PostgresMode::Row));
            sidecar.expect_granted(&acquire_request("k")).await;
        })
        .await;
    }
}

mod essential {
    use super::*;

    #[tokio::test]
    async fn holders_show_their_blocks_after_an_upgrade() {
        for schema in read_samples("postgres-schema.sql") {
            let server = PostgresServer::start(PostgresOptions::default());
            server.sql(&schema);
            server.sql(&format!("UPDATE pawl.epochs SET token_floor = {AHEAD}"));

            let tokens = take_three_holds(&server.url()).await;

            let first_tokens: Vec<_> = tokens.iter().map(|it| it.first().to_string()).collect();
            let listed = server.sql("SELECT fencing_token FROM pawl.holds ORDER BY 1");
            assert_eq!(listed, first_tokens);

            let sidecar = open_backend(config_at(&server.url(), PostgresMode::Row));
            let writer = acquire_request("k");
            let holders = sidecar.inspect(&writer.key).await.holders;
            let inspected: Vec<_> = holders.iter().filter_map(|holder| holder.token).collect();
            assert_eq!(inspected, tokens);
            let holder = sidecar.expect_busy(&writer).await.holder.unwrap();
            assert!(tokens.contains(&holder.token.unwrap()));
        }
    }

    #[tokio::test]
    async fn thirty_grants_use_the_tokens_of_one_millisecond() {
        let server = start_server_ahead();
        assert_thirty_grants_use_one_millisecond(&server.url(), PostgresMode::Advisory).await;
    }
}
