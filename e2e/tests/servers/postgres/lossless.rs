//! Tests of declaring a schema lossless, and of withdrawing that.

use std::{thread, time::Duration};

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::{BackendHandle, LONG_TTL, acquire_request, ttl, wait_for},
    server::postgres::{PostgresOptions, PostgresServer},
};
use pawl_lock::backend::BusyReason;

use super::fixture::{
    EXTENDED, FROM_WAITING_COMMITS, MODES, TRY_LOCK, acquire_sql, declare_lossless, finding,
    run_during_transaction, spawn_backend_at, start_synchronous_pair, while_ending_waits,
};

const DECLARE: &str = "SELECT FROM pawl.set_lossless(true) OFFSET 1;";
const WITHDRAW: &str = "SELECT pawl.set_lossless(false)";
const HAS_WITHDRAWAL: &str = "SELECT withdrawal IS NOT NULL FROM pawl.epochs";

async fn assert_paused(server: &PostgresServer) {
    let sidecar = spawn_backend_at(server, PostgresMode::Advisory);
    let busy = sidecar.expect_busy(&acquire_request("unused")).await;
    assert_eq!(busy.reason, BusyReason::Recovering);
}

/// Starts a sidecar in the mode whose grants are otherwise not durable, and lets it take a key.
async fn start_holder(server: &PostgresServer, key: &str) -> BackendHandle {
    let sidecar = spawn_backend_at(server, PostgresMode::Advisory);
    sidecar.expect_granted(&acquire_request(key)).await;
    sidecar
}

/// Starts a sidecar's periodic upkeep now, by raising its maximum ttl to a value that the server
/// already knows.
fn start_upkeep(sidecar: &BackendHandle) {
    for max_ttl in [LONG_TTL / 2, Duration::from_mins(1)] {
        sidecar.backend.set_ttls(ttl(LONG_TTL / 2), ttl(max_ttl));
    }
}

#[tokio::test]
async fn declaring_after_a_promotion_still_pauses() {
    let [primary, standby] = start_synchronous_pair();
    start_holder(&primary, "k").await;

    standby.promote();
    standby.sql(DECLARE);
    assert_paused(&standby).await;

    // Nor does a recovery under the declaration end that pause.
    standby.crash_and_restart();
    assert_paused(&standby).await;
}

#[tokio::test]
async fn a_grant_either_precedes_the_declaration_or_is_durable() {
    let server = PostgresServer::start(PostgresOptions::default());
    start_holder(&server, "k").await;

    let grant = acquire_sql("earlier", 1, TRY_LOCK);
    let declare = format!("{DECLARE} SELECT key FROM pawl.locks WHERE scope = 's'");
    assert_eq!(
        run_during_transaction(&server, &grant, &declare),
        ["earlier"]
    );

    // This grant starts before the declaration is committed.
    server.sql("UPDATE pawl.epochs SET is_lossless = false");
    let grant = "SELECT FROM pawl.system_id() OFFSET 1; \
        SELECT pawl.acquire_free('s', 'later', md5('')::uuid, 1000, false, 'me', 'c', 9000000000000000) IS NOT NULL \
        WHERE pawl.commit_as(false); SHOW synchronous_commit";
    assert_eq!(run_during_transaction(&server, DECLARE, grant), ["t", "on"]);
}

/// Neither a standby that is promoted by force nor a backup of the files can be recognized.
#[tokio::test]
async fn a_withdrawal_on_a_copy_never_skips_its_pause() {
    let primary = PostgresServer::start(PostgresOptions::default());
    declare_lossless(&primary);
    start_holder(&primary, "k").await;

    for was_sidecar_faster in [false, true] {
        let promoted = primary.start_lagging_standby();
        promoted.promote();

        for copy in [promoted, primary.start_backup(&[], None)] {
            if was_sidecar_faster {
                start_holder(&copy, "early").await;
            }
            copy.sql(WITHDRAW);
            copy.sql(DECLARE);
            assert_paused(&copy).await;

            let covers_original = "SELECT paused_until > now() + interval '60 s' FROM pawl.epochs";
            assert_eq!(copy.sql(covers_original), ["t"]);
        }
    }
}

#[tokio::test]
async fn a_cancelled_withdrawal_and_a_promotion_give_no_second_holder() {
    let [primary, standby] = start_synchronous_pair();
    declare_lossless(&primary);
    let sidecar = start_holder(&primary, "earlier").await;
    standby.stop_replication();

    let cancel = format!("SELECT pg_cancel_backend(pid) {FROM_WAITING_COMMITS}");
    thread::scope(|scope| {
        let withdrawal = scope.spawn(|| primary.sql(WITHDRAW));
        while !withdrawal.is_finished() {
            primary.sql(&cancel);
        }
    });
    assert_eq!(primary.sql("SELECT is_lossless FROM pawl.epochs"), ["f"]);

    // The sidecar's attempt to confirm the withdrawal is cancelled too.
    start_upkeep(&sidecar);
    wait_for("the confirmation to wait for the standby")
        .until(async || !primary.sql(&cancel).is_empty())
        .await;
    let request = acquire_request("k");
    while_ending_waits(
        &primary,
        "pg_cancel_backend",
        sidecar.expect_error(&request),
    )
    .await;
    assert_eq!(primary.sql(HAS_WITHDRAWAL), ["t"]);

    // The standby still has the declaration, and so grants the key without a pause.
    standby.promote();
    start_holder(&standby, "k").await;
}

#[tokio::test]
async fn after_a_replicated_withdrawal_grants_are_asynchronous_again() {
    let [primary, standby] = start_synchronous_pair();
    declare_lossless(&primary);
    let sidecar = start_holder(&primary, "earlier").await;

    primary.sql(WITHDRAW);
    start_upkeep(&sidecar);
    wait_for("the withdrawal to be confirmed")
        .until(async || primary.sql(HAS_WITHDRAWAL) == ["f"])
        .await;

    standby.promote();
    sidecar.expect_granted(&acquire_request("k")).await;
    assert_paused(&standby).await;
}

#[tokio::test]
async fn the_check_reports_the_declaration_and_an_asynchronous_standby() {
    let primary = PostgresServer::start(PostgresOptions::default());
    let sidecar = start_holder(&primary, "k").await;
    assert_eq!(finding(&sidecar, "Lossless").await, None);

    primary.sql(DECLARE);
    let _standby = primary.start_streaming_standby();
    assert!(!finding(&sidecar, "LosslessUnsafe").await.unwrap().is_fatal);

    primary.require_synchronous_standby();
    assert_eq!(finding(&sidecar, "LosslessUnsafe").await, None);
    assert!(!finding(&sidecar, "Lossless").await.unwrap().is_fatal);
}

mod essential {
    use super::*;

    #[tokio::test]
    async fn a_crash_loses_no_grant_and_causes_no_pause() {
        for mode in MODES {
            let server = PostgresServer::start(PostgresOptions::default());
            declare_lossless(&server);
            let holder = spawn_backend_at(&server, mode);
            holder.expect_granted(&acquire_request("earlier")).await;

            server.pause_wal_writer();
            let held = acquire_request("held");
            let token = holder.expect_granted(&held).await.token;
            server.kill_and_restart();

            let other = spawn_backend_at(&server, mode);
            let free = other.expect_granted(&acquire_request("free")).await;
            assert!(free.token.millis() > token.millis() + 65_536, "{mode:?}");
            let busy = other.expect_busy(&acquire_request("held")).await;
            assert_eq!(busy.reason, BusyReason::Held, "{mode:?}");
            assert_eq!(holder.renew_until_response(&held, token).await, EXTENDED);
        }
    }
}
