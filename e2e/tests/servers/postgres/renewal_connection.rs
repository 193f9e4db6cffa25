//! Tests of the second connection, which keeps renewals from queueing behind durable commits.

use std::time::Duration;

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, acquire_request, wait_for},
    server::{
        free_port,
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer, multi_host_url},
        proxy::TcpProxy,
    },
};
use pawl_lock::{backend::BackendEvent, lease::LockMode};
use rustix::process::Signal;

use super::fixture::{
    EXTENDED, FROM_SIDECAR_SESSIONS, MODES, as_user, config_at, declare_lossless,
    grant_documented_rights, movable_host::MovableHost, open_backend, spawn_backend,
    spawn_backend_at, wait_for_sessions,
};

const EXPIRY: &str = "SELECT expires_at FROM pawl.holds";

/// One of the two connections of the only sidecar at a server.
#[derive(Clone, Copy, Debug)]
enum Session {
    Main,
    Second,
}

impl Session {
    /// Returns the query for the id of the server process. The main connection is opened first.
    fn select_pid(self) -> String {
        let order = match self {
            Self::Main => "ASC",
            Self::Second => "DESC",
        };
        format!("SELECT pid {FROM_SIDECAR_SESSIONS} ORDER BY backend_start {order} LIMIT 1")
    }

    fn terminate(self, server: &PostgresServer) {
        let pid = self.select_pid();
        server.sql(&format!("SELECT pg_terminate_backend(({pid}), 5000)"));
    }
}

/// Starts a server on which sidecars of both modes want the second connection.
fn start_lossless_server() -> PostgresServer {
    let server = PostgresServer::start(PostgresOptions::default());
    declare_lossless(&server);
    server
}

#[tokio::test]
async fn the_default_mode_opens_it_only_once_the_schema_is_lossless() {
    let server = PostgresServer::start(PostgresOptions::default());
    let proxy = TcpProxy::start(server.port()).await;
    let url = multi_host_url([proxy.port()]);
    let sidecar = spawn_backend(config_at(&url, PostgresMode::Advisory));
    let held = acquire_request("k");
    let token = sidecar.expect_granted(&held).await.token;

    for _ in 0..10 {
        assert_eq!(sidecar.renew(&held, token).await, EXTENDED);
    }
    wait_for_sessions(&server, 1).await;
    assert_eq!(proxy.accepted_count(), 1);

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

    Session::Second.terminate(&server);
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

        server.signal_process(&Session::Second.select_pid(), Signal::STOP);
        assert_eq!(sidecar.renew(&held, token).await, EXTENDED, "{mode:?}");
    }
}

/// The main connection is frozen, and cannot be replaced once the second has taken the last slot.
#[tokio::test]
async fn a_renewal_in_flight_uses_it_as_soon_as_it_opens() {
    for mode in MODES {
        let server = start_lossless_server();
        server.sql("CREATE ROLE app LOGIN CONNECTION LIMIT 2");
        grant_documented_rights(&server, "pawl", "app");
        let mut config = as_user(config_at(&server.url(), mode), "app", "");
        // With this ttl, the second connection opens before the main one counts as silent.
        config.ttl = config.max_ttl;
        let sidecar = spawn_backend(config);
        let held = acquire_request("k");
        let token = sidecar.expect_granted(&held).await.token;
        wait_for_sessions(&server, 2).await;

        // During this call, the backend notices the end of the second connection.
        Session::Second.terminate(&server);
        sidecar.inspect(&held.key).await;

        server.signal_process(&Session::Main.select_pid(), Signal::STOP);
        assert_eq!(sidecar.renew(&held, token).await, EXTENDED, "{mode:?}");
    }
}

/// The former primary keeps running, and would keep confirming renewals. Either a health check
/// finds the new one, or a reconnect of one of the connections does.
#[tokio::test]
async fn it_follows_a_promotion() {
    let reconnects = [None, Some(Session::Main), Some(Session::Second)];
    let cases = MODES.map(|mode| reconnects.map(|session| (mode, session)));
    for case @ (mode, reconnected) in cases.into_iter().flatten() {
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
        if let Some(session) = reconnected {
            session.terminate(&first);
            wait_for_sessions(&second, 1).await;
            sidecar.inspect(&held.key).await;
        } else {
            sidecar.backend.check().await.unwrap();
        }

        let before = [first.sql(EXPIRY), second.sql(EXPIRY)];
        assert_eq!(sidecar.renew(&held, token).await, EXTENDED);
        assert_eq!(first.sql(EXPIRY), before[0], "{case:?}");
        assert!(second.sql(EXPIRY) > before[1], "{case:?}");
        wait_for_sessions(&first, 0).await;
    }
}

/// The URL's only name points back to the former primary when the second connection is replaced.
#[tokio::test]
async fn it_does_not_lead_the_main_one_to_a_former_primary() {
    for mode in MODES {
        let former = start_lossless_server();
        let held = acquire_request("k");
        let token = spawn_backend_at(&former, mode)
            .expect_granted(&held)
            .await
            .token;
        let primary = former.start_lagging_standby();
        primary.promote();
        wait_for_sessions(&former, 0).await;

        let host = MovableHost::start(primary.port()).await;
        let sidecar = spawn_backend(config_at(&multi_host_url([host.port]), mode));
        wait_for_sessions(&primary, 2).await;
        let main = primary.sql(&Session::Main.select_pid());

        host.move_to(former.port());
        Session::Second.terminate(&primary);
        wait_for_sessions(&former, 1).await;
        sidecar.inspect(&held.key).await;

        let before = [former.sql(EXPIRY), primary.sql(EXPIRY)];
        assert_eq!(sidecar.renew(&held, token).await, EXTENDED);
        assert_eq!(former.sql(EXPIRY), before[0], "{mode:?}");
        assert!(primary.sql(EXPIRY) > before[1], "{mode:?}");
        assert_eq!(primary.sql(&Session::Main.select_pid()), main, "{mode:?}");
    }
}

/// The URL lists two servers, and one name moves between the primary and its pooler. The
/// connections then seem to lead to different servers.
#[tokio::test]
async fn it_does_not_displace_the_main_one_if_either_uses_a_pooler() {
    for is_main_pooled in [false, true] {
        let server = start_lossless_server();
        let pooler = PgBouncer::start(&server, "transaction", 4);
        let mut ports = [server.port(), pooler.port()];
        if is_main_pooled {
            ports.reverse();
        }

        // Each connection has a proxy of its own, which shows whether it is open.
        let main = TcpProxy::start(ports[0]).await;
        let second = TcpProxy::start(ports[1]).await;
        let host = MovableHost::start(main.port()).await;
        let url = multi_host_url([host.port, free_port()]);
        let mut sidecar = open_backend(config_at(&url, PostgresMode::Row));
        let held = acquire_request("k");
        let token = sidecar.expect_granted(&held).await.token;

        host.move_to(second.port());
        sidecar.start_background_task();
        wait_for("a renewal to discard the second connection")
            .until(async || {
                assert_eq!(sidecar.renew(&held, token).await, EXTENDED);
                assert_eq!(main.open_count(), 1, "{is_main_pooled}");
                second.forwarded_bytes() > 0 && second.open_count() == 0
            })
            .await;
    }
}
