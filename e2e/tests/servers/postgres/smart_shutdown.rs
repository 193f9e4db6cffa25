//! In a smart shutdown, a server refuses new connections, and serves the open ones until they end.

use std::{net::TcpListener, time::Duration};

use futures::future::join_all;
use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::{BackendHandle, acquire_request, renew_request, wait_for},
    server::{
        postgres::{PostgresOptions, PostgresServer, multi_host_url},
        proxy::TcpProxy,
    },
    sidecar::{
        SidecarProcess,
        requests::{acquire, call},
    },
};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::fixture::{
    EXTENDED, FROM_SIDECAR_SESSIONS, config_at, open_backend, spawn_backend, spec,
    start_server_with_schema, wait_for_holds, wait_for_sessions,
};

/// How long a host must refuse all dials before its connections are closed.
const REFUSAL_PERIOD: Duration = Duration::from_secs(10);
/// A time after which a refusal would have had its effect.
const LONG_REFUSAL: Duration = Duration::from_secs(13);

fn spawn_at(ports: &[u16], mode: PostgresMode) -> BackendHandle {
    spawn_backend(config_at(&multi_host_url(ports.iter().copied()), mode))
}

/// Starts a smart shutdown, which lasts until the returned client is dropped.
async fn start_endless_shutdown(server: &PostgresServer) -> BackendHandle {
    let client = open_backend(config_at(&server.url(), PostgresMode::Advisory));
    client.acquire_until_granted(&acquire_request("app")).await;
    server.start_smart_shutdown();
    client
}

fn session_ids(server: &PostgresServer) -> Vec<String> {
    server.sql(&format!("SELECT pid {FROM_SIDECAR_SESSIONS} ORDER BY pid"))
}

mod essential {
    use super::*;

    /// One sidecar has two connections. The other has a second host that does not respond, so that
    /// its health check never finishes.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn sidecars_close_their_connections_and_let_the_shutdown_finish() {
        let server = start_server_with_schema();
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let silent_port = silent.local_addr().unwrap().port();
        let sidecars = [
            spawn_at(&[server.port()], PostgresMode::Row),
            spawn_at(&[silent_port, server.port()], PostgresMode::Advisory),
        ];
        let hold = acquire_request("held");
        let token = sidecars[0].acquire_until_granted(&hold).await.token;
        let other = acquire_request("other");
        sidecars[1].acquire_until_granted(&other).await;
        wait_for("three sessions")
            .until(async || session_ids(&server).len() == 3)
            .await;

        let start = Instant::now();
        server.start_smart_shutdown();
        let checks = sidecars.iter().map(|it| it.backend.check());
        drop(timeout(Duration::from_secs(5), join_all(checks)).await);

        wait_for("the shutdown to finish")
            .within(REFUSAL_PERIOD * 2)
            .until(async || server.has_exited())
            .await;
        assert!(start.elapsed() >= REFUSAL_PERIOD);
        let renewal = renew_request(&hold, token);
        sidecars[0].backend.renew(&renewal).await.unwrap_err();
    }
}

/// The shutdown and the promotion come right after the holder's health check, and the pause is the
/// shortest for this ttl.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "waits for a whole recovery pause"]
async fn the_leases_of_an_isolated_primary_end_within_the_pause() {
    let start_sidecar = async |server: &PostgresServer| {
        let mut spec = spec(&server.url(), PostgresMode::Advisory);
        spec["lease"] = json!({"ttl": "10s", "maxTtl": "10s", "idle": "1h"});
        spec["acquire"] = json!({"maxWait": "1h"});
        SidecarProcess::start(&spec).await
    };
    let former = start_server_with_schema();
    let primary = former.start_streaming_standby();
    let holder = start_sidecar(&former).await;
    let (lease, _) = acquire(&holder, "key", r#"{"wait":"20s"}"#).await;
    wait_for_holds(&primary, 1).await;

    // The application's own connection keeps the former primary running.
    primary.stop_replication();
    let _application = start_endless_shutdown(&former).await;
    primary.promote();

    let rival = start_sidecar(&primary).await;
    let path = SidecarProcess::lock_path("key");
    wait_for("the end of the pause")
        .within(Duration::from_secs(90))
        .until(async || call(&rival, "POST", &path, "").await.status == 200)
        .await;

    assert_eq!(call(&holder, "GET", &lease, "").await.status, 410);
    assert!(!former.has_exited());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn dials_without_a_response_do_not_end_the_refusal() {
    let server = start_server_with_schema();
    let address = TcpProxy::start(server.port()).await;
    let sidecar = spawn_at(&[address.port()], PostgresMode::Advisory);
    sidecar
        .acquire_until_granted(&acquire_request("held"))
        .await;
    let _application = start_endless_shutdown(&server).await;

    sidecar.backend.check().await.unwrap();
    let closed_port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr();
    address.route_to(&[closed_port.unwrap().port()]);
    sleep(REFUSAL_PERIOD / 3).await;
    address.route_to(&[server.port()]);

    wait_for("the connection to close")
        .within(REFUSAL_PERIOD * 2)
        .until(async || address.open_count() == 0)
        .await;
}

mod privileged {
    use std::{fs, process::Command};

    use pawl_e2e::programs::require_built;
    use pawl_fixtures::sidecar::{FREE_PORTS, TestSidecar};

    use super::*;

    /// The sidecar has a mount namespace, in which only its `/etc/hosts` resolves names.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    #[ignore = "waits for a health check"]
    async fn a_sidecar_without_dns_lets_the_shutdown_finish() {
        let server = start_server_with_schema();
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("hosts"), "127.0.0.1 server.test\n").unwrap();
        fs::write(dir.path().join("nsswitch.conf"), "hosts: files\n").unwrap();

        let script = r#"for file in hosts nsswitch.conf; do mount --bind $file /etc/$file; done
                        exec "$0" "$@""#;
        let port = server.port();
        let url = format!("postgres://postgres@server.test:{port}/postgres?sslmode=disable");
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "sh", "-ec", script])
            .arg(require_built("pawl-sidecar"))
            .args(FREE_PORTS)
            .args(["--backend", &url])
            .current_dir(dir.path());
        let sidecar = TestSidecar::start_command(command);
        sidecar.acquire("-/key", r#"{"wait": "20s"}"#);

        fs::write(dir.path().join("hosts"), "").unwrap();
        server.start_smart_shutdown();

        wait_for("the shutdown to finish")
            .within(Duration::from_secs(45))
            .until(async || server.has_exited())
            .await;
    }
}

/// A server that starts up refuses dials with the same SQLSTATE. It is listed in one sidecar's URL,
/// and is behind the address of the other's for a few seconds.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_refusals_of_another_server_close_no_connection() {
    let server = start_server_with_schema();
    let refusing = PostgresServer::start(PostgresOptions::default());
    let _client = start_endless_shutdown(&refusing).await;

    let service = TcpProxy::start(server.port()).await;
    let sidecars = [
        spawn_at(&[refusing.port(), server.port()], PostgresMode::Advisory),
        spawn_at(&[service.port()], PostgresMode::Advisory),
    ];
    wait_for_sessions(&server, 2).await;
    let before = session_ids(&server);

    service.route_to(&[refusing.port()]);
    for sidecar in &sidecars {
        sidecar.backend.check().await.unwrap();
    }
    sleep(REFUSAL_PERIOD / 2).await;
    service.route_to(&[server.port()]);
    sleep(LONG_REFUSAL).await;

    assert_eq!(session_ids(&server), before);
}

/// The restart ends the sessions, and the start takes long.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_fast_restart_costs_one_new_connection() {
    let server = start_server_with_schema();
    let starting = PostgresServer::start(PostgresOptions::default());
    let _client = start_endless_shutdown(&starting).await;

    let address = TcpProxy::start(server.port()).await;
    let sidecar = spawn_at(&[address.port()], PostgresMode::Advisory);
    let hold = acquire_request("held");
    let token = sidecar.acquire_until_granted(&hold).await.token;

    address.route_to(&[starting.port()]);
    server.stop();
    server.launch();
    sleep(LONG_REFUSAL).await;
    address.route_to(&[server.port()]);

    assert_eq!(sidecar.renew_until_response(&hold, token).await, EXTENDED);
    let dials = address.accepted_count();
    sleep(Duration::from_secs(3)).await;
    assert_eq!((address.accepted_count(), address.open_count()), (dials, 1));
}
