//! Tests which holds are still extended after a promotion or a restore, on a schema that is not
//! declared lossless.

use std::time::Duration;

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::{
        AcquireRequestExt as _, BackendHandle, acquire_request, renew_request, ttl, wait_for,
    },
    server::{
        clock::ShiftedClock,
        postgres::{PostgresOptions, PostgresServer, multi_host_url},
    },
};
use pawl_lock::{
    BackendToken,
    backend::{AcquireRequest, AcquireResponse, BusyReason, CallOutcome},
    lease::LockMode,
};

use super::fixture::{
    EXTENDED, MODES, config_at, spawn_backend, spawn_backend_at, start_server_with_schema,
};

const EXPIRIES: &str = "SELECT expires_at FROM pawl.holds ORDER BY key";

type Hold = (AcquireRequest, BackendToken);

/// Takes three keys: one in each mode, and one whose hold is attached to a heartbeat.
async fn acquire_each_kind(sidecar: &BackendHandle) -> Vec<Hold> {
    let mut holds = Vec::new();
    for request in [
        acquire_request("renewed"),
        acquire_request("exclusive"),
        acquire_request("shared").with_mode(LockMode::Shared),
    ] {
        let token = sidecar.acquire_until_granted(&request).await.token;
        holds.push((request, token));
    }

    assert_extended(sidecar, &holds[..1]).await;
    holds
}

async fn assert_extended(sidecar: &BackendHandle, holds: &[Hold]) {
    for (request, token) in holds {
        let response = sidecar.renew_until_response(request, *token).await;
        assert_eq!(response, EXTENDED, "{}", request.key);
    }
}

/// The renewals must fail. After `NotOwner`, a lease would end before its deadline.
async fn assert_not_extended(sidecar: &BackendHandle, holds: &[Hold]) {
    for (request, token) in holds {
        let result = sidecar.backend.renew(&renew_request(request, *token)).await;
        let error = result.expect_err(request.key.as_str());
        assert!(error.to_string().contains("before a failover"), "{error}");
        assert_eq!(error.outcome(), CallOutcome::NotApplied);
    }
}

/// Waits until the sidecar uses a server that has started its recovery pause.
async fn wait_for_pause(sidecar: &BackendHandle) {
    let response = wait_for("a response")
        .until_ok(async || sidecar.backend.acquire(&acquire_request("unused")).await)
        .await;
    let AcquireResponse::Busy(busy) = response else {
        panic!("there is no pause");
    };
    assert_eq!(busy.reason, BusyReason::Recovering);
}

#[tokio::test]
async fn no_hold_from_before_a_promotion_is_extended_whatever_the_clock() {
    for (mode, offset_secs) in MODES.into_iter().zip([-600, 600]) {
        let clock = ShiftedClock::new();
        clock.set_offset(offset_secs);
        let former = start_server_with_schema();
        let primary = former.start_standby_with_clock(&clock);
        let url = multi_host_url([former.port(), primary.port()]);
        let sidecar = spawn_backend(config_at(&url, mode));

        let mut holds = acquire_each_kind(&sidecar).await;
        former.require_synchronous_standby();
        former.sql("CREATE TABLE replicated ()");
        former.set_setting("synchronous_standby_names = ''");
        former.sql("CHECKPOINT");

        primary.stop_replication();
        let missed = acquire_request("missed");
        let token = sidecar.acquire_until_granted(&missed).await.token;
        holds.push((missed, token));

        former.crash();
        primary.promote();
        wait_for_pause(&sidecar).await;
        assert_eq!(primary.sql("SELECT count(hold) FROM pawl.locks"), ["2"]);

        let expiries = primary.sql(EXPIRIES);
        assert_not_extended(&sidecar, &holds).await;

        // Neither a further epoch nor the end of the pause changes that.
        primary.crash_and_restart();
        wait_for_pause(&sidecar).await;
        primary.end_recovery_pause();
        assert_not_extended(&sidecar, &holds[..3]).await;
        assert_eq!(primary.sql(EXPIRIES), expiries, "{mode:?}");
    }
}

/// Both a crash and a longer `maxTtl` pause grants again.
#[tokio::test]
async fn holds_from_after_the_pause_are_extended_during_a_later_one() {
    let former = start_server_with_schema();
    let primary = former.start_lagging_standby();
    primary.promote();
    let sidecar = spawn_backend_at(&primary, PostgresMode::Row);
    wait_for_pause(&sidecar).await;

    primary
        .sql("UPDATE pawl.epochs SET paused_until = now(), replaced_at = now() - interval '106 s'");
    let holds = acquire_each_kind(&sidecar).await;

    let mut config = config_at(&primary.url(), PostgresMode::Row);
    config.max_ttl = ttl(Duration::from_hours(1));
    let patient = spawn_backend(config);
    wait_for_pause(&patient).await;
    assert_extended(&patient, &holds).await;

    primary.crash_and_restart();
    wait_for_pause(&sidecar).await;
    assert_extended(&sidecar, &holds).await;
}

#[tokio::test]
async fn a_restored_hold_is_extended_only_in_its_original_database() {
    let server = PostgresServer::start(PostgresOptions::default());
    let sidecar = spawn_backend_at(&server, PostgresMode::Row);
    let holds = acquire_each_kind(&sidecar).await;

    let dump = tempfile::NamedTempFile::new().unwrap();
    let dump = dump.path().to_str().unwrap();
    server.run_client("pg_dump", "postgres", &["-Fc", "-f", dump]);

    server.run_client("pg_restore", "postgres", &["--clean", "-1", dump]);
    wait_for_pause(&sidecar).await;
    assert_extended(&sidecar, &holds).await;

    server.sql("CREATE DATABASE copy");
    server.run_client("pg_restore", "copy", &[dump]);
    let url = format!("postgres://127.0.0.1:{}/copy", server.port());
    let moved = spawn_backend(config_at(&url, PostgresMode::Row));
    wait_for_pause(&moved).await;
    assert_not_extended(&moved, &holds).await;
}
