//! Tests of the second connection, which keeps renewals from queueing behind durable commits.

use std::time::Duration;

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, acquire_request, wait_for},
    server::postgres::{PostgresOptions, PostgresServer, multi_host_url},
};
use pawl_lock::{backend::BackendEvent, lease::LockMode};
use rustix::process::Signal;

use super::fixture::{
    EXTENDED, FROM_SIDECAR_SESSIONS, MODES, as_user, config_at, declare_lossless,
    grant_documented_rights, spawn_backend, spawn_backend_at, wait_for_sessions,
};

/// Starts a server on which sidecars of both modes want the second connection.
fn start_lossless_server() -> PostgresServer {
    let server = PostgresServer::start(PostgresOptions::default());
    declare_lossless(&server);
    server
}

#[tokio::test]
async fn the_default_mode_opens_it_only_once_the_schema_is_lossless() {
    let server = PostgresServer::start(PostgresOptions::default());
    let sidecar = spawn_backend_at(&server, PostgresMode::Advisory);
    let held = acquire_request("k");
    let token = sidecar.expect_granted(&held).await.token;
    assert_eq!(sidecar.renew(&held, token).await, EXTENDED);
    wait_for_sessions(&server, 1).await;

    server.sql("SELECT pawl.set_lossless(true)");
    sidecar.backend.check().await.unwrap();
    wait_for_sessions(&server, 2).await;
}

#[tokio::test]
async fn its_end_is_not_the_end_of_a_session_with_holds() {
    let server = start_lossless_server();
    let sidecar = spawn_backend_at(&server, PostgresMode::Advisory);
    let held = acquire_request("k");
    let token = sidecar.expect_granted(&held).await.token;
    wait_for_sessions(&server, 2).await;
    sidecar.clear_events();

    server.sql(&format!(
        "SELECT pg_terminate_backend((SELECT pid {FROM_SIDECAR_SESSIONS} ORDER BY backend_start DESC LIMIT 1), 5000)"
    ));
    assert_eq!(sidecar.renew(&held, token).await, EXTENDED);
    wait_for_sessions(&server, 2).await;
    assert_eq!(sidecar.events(), Vec::<BackendEvent>::new());
}

#[tokio::test]
async fn holds_are_renewed_while_the_server_refuses_it() {
    for mode in MODES {
        let server = start_lossless_server();
        server.sql("CREATE ROLE app LOGIN CONNECTION LIMIT 1");
        grant_documented_rights(&server, "pawl", "app");
        let sidecar = spawn_backend(as_user(config_at(&server.url(), mode), "app", ""));
        let held = acquire_request("k");
        let token = sidecar.expect_granted(&held).await.token;

        wait_for("the second connection to be refused")
            .until(async || server.log().contains("too many connections"))
            .await;
        assert_eq!(sidecar.renew(&held, token).await, EXTENDED, "{mode:?}");

        // After a restart, the only session must go to the connection that can also grant keys.
        for round in 0..3 {
            server.stop();
            server.launch();
            let request = acquire_request(&format!("after/{round}"));
            sidecar.acquire_until_granted(&request).await;
        }
    }
}

/// Renewals take turns, so one that waited for the frozen connection would hold up all others.
#[tokio::test]
async fn holds_are_renewed_while_it_is_frozen_and_cannot_be_replaced() {
    // The renewal of an exclusive hold starts with a beat, and that of a shared one with its row.
    let lock_modes = [LockMode::Exclusive, LockMode::Shared];
    for (mode, lock_mode) in MODES.into_iter().zip(lock_modes) {
        let server = start_lossless_server();
        server.sql("CREATE ROLE app LOGIN CONNECTION LIMIT 2");
        grant_documented_rights(&server, "pawl", "app");
        let sidecar = spawn_backend(as_user(config_at(&server.url(), mode), "app", ""));
        let mut held = acquire_request("k").with_ttl(Duration::from_secs(20));
        held.mode = lock_mode;
        let token = sidecar.expect_granted(&held).await.token;
        wait_for_sessions(&server, 2).await;

        let second =
            format!("SELECT pid {FROM_SIDECAR_SESSIONS} ORDER BY backend_start DESC LIMIT 1");
        server.signal_process(&second, Signal::STOP);
        assert_eq!(sidecar.renew(&held, token).await, EXTENDED, "{mode:?}");
    }
}

/// The former primary keeps running, and would keep confirming renewals. Either a health check
/// finds the new one, or a reconnect of the main connection does.
#[tokio::test]
async fn it_follows_a_promotion() {
    for (mode, has_main_moved) in MODES.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let first = start_lossless_server();
        let held = acquire_request("k");
        let token = spawn_backend_at(&first, mode)
            .expect_granted(&held)
            .await
            .token;
        let second = first.start_lagging_standby();
        wait_for_sessions(&first, 0).await;

        let url = multi_host_url([first.port(), second.port()]);
        let sidecar = spawn_backend(config_at(&url, mode));
        wait_for_sessions(&first, 2).await;
        assert_eq!(sidecar.renew(&held, token).await, EXTENDED);

        second.promote();
        if has_main_moved {
            first.sql(&format!(
                "SELECT pg_terminate_backend((SELECT pid {FROM_SIDECAR_SESSIONS} ORDER BY backend_start LIMIT 1), 5000)"
            ));
            wait_for_sessions(&second, 1).await;
            sidecar.inspect(&held.key).await;
        } else {
            sidecar.backend.check().await.unwrap();
        }

        let expiry = "SELECT expires_at FROM pawl.holds";
        let before = [first.sql(expiry), second.sql(expiry)];
        assert_eq!(sidecar.renew(&held, token).await, EXTENDED);
        assert_eq!(first.sql(expiry), before[0], "{mode:?}");
        assert!(second.sql(expiry) > before[1], "{mode:?}");
        wait_for_sessions(&first, 0).await;
    }
}
