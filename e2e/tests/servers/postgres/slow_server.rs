//! Tests with a server that responds slowly, because it is overloaded or far away.

use std::time::Duration;

use futures::future::join_all;
use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::{acquire_request, key, ttl},
    server::{
        postgres::multi_host_url,
        proxy::{ProxyFault, TcpProxy},
    },
    sidecar::{
        SidecarProcess,
        requests::{acquire, call},
    },
};
use serde_json::json;
use tokio::time::sleep;

use super::fixture::{
    FROM_SIDECAR_SESSIONS, config_at, open_backend, spec, start_server_with_schema,
};
use crate::scenarios::stalls;

/// A new session is expensive for the server, which has to fill its caches and compile Pawl's
/// functions again.
#[tokio::test]
async fn a_session_that_responds_late_is_kept() {
    let server = start_server_with_schema();
    let proxy = TcpProxy::start(server.port()).await;
    let mut config = config_at(&multi_host_url([proxy.port()]), PostgresMode::Advisory);
    config.ttl = ttl(Duration::from_secs(3));
    let sidecar = open_backend(config);
    sidecar.acquire_until_granted(&acquire_request("k")).await;

    let set_up_sessions = format!("SELECT pid {FROM_SIDECAR_SESSIONS} AND query ~ 'commit_as'");
    let before = server.sql(&set_up_sessions);
    let key = key("k");

    for round in 1..=3 {
        proxy.set_fault(ProxyFault::DelayAll);
        let end_stall = async {
            sleep(Duration::from_millis(1_500)).await;
            proxy.set_fault(ProxyFault::None);
        };
        tokio::join!(sidecar.inspect(&key), end_stall);
        sidecar.inspect(&key).await;

        assert_eq!(server.sql(&set_up_sessions), before, "round {round}");
    }
}

#[tokio::test]
async fn silence_after_a_stall_is_noticed_promptly() {
    let server = start_server_with_schema();
    let proxy = TcpProxy::start(server.port()).await;
    let config = config_at(&multi_host_url([proxy.port()]), PostgresMode::Advisory);
    stalls::assert_silence_is_noticed_promptly(&proxy, &open_backend(config)).await;
}

#[tokio::test]
async fn a_dial_continues_while_the_server_responds() {
    let server = start_server_with_schema();
    let distance = TcpProxy::start_with_delay(server.port(), Duration::from_millis(800)).await;
    let proxy = TcpProxy::start(distance.port()).await;
    let mut config = config_at(&multi_host_url([proxy.port()]), PostgresMode::Advisory);
    config.ttl = ttl(Duration::from_secs(3));
    let sidecar = open_backend(config);

    // Only the first dial has a long timeout. The second takes more than the ttl in all.
    for _ in 0..2 {
        let before = proxy.accepted_count();
        sidecar.inspect(&key("k")).await;

        // The call itself is slow enough to start another dial.
        assert!(proxy.accepted_count() - before <= 2);
        sidecar.backend.disconnect();
    }
}

/// A dial takes about 2 s here, so the silence must still be noticed early. Row mode needs the
/// longer ttl, because a renewal may wait for both of its connections in turn.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_lease_on_a_distant_server_survives_silent_connections() {
    let server = start_server_with_schema();
    let distance = TcpProxy::start_with_delay(server.port(), Duration::from_millis(400)).await;

    let cases = [(PostgresMode::Advisory, 10), (PostgresMode::Row, 20)];
    join_all(cases.map(async |(mode, ttl_secs)| {
        let proxy = TcpProxy::start(distance.port()).await;
        let mut spec = spec(&multi_host_url([proxy.port()]), mode);
        spec["lease"] = json!({"ttl": format!("{ttl_secs}s")});
        let sidecar = SidecarProcess::start(&spec).await;
        let (lease, _) = acquire(&sidecar, &format!("{mode:?}"), r#"{"wait":"20s"}"#).await;

        proxy.set_fault(ProxyFault::StallExisting);
        sleep(Duration::from_secs(ttl_secs)).await;

        let state = call(&sidecar, "GET", &lease, "").await;
        assert_eq!(state.status, 200, "{mode:?}: {}", sidecar.log());
    }))
    .await;
}
