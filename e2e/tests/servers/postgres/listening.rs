//! Tests that a sidecar listens for notifications when it needs them, and only then.

use std::time::Duration;

use futures::future::join_all;
use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, acquire_request, is_wakeup, wait_for},
    server::{
        postgres::{PostgresOptions, PostgresServer},
        proxy::TcpProxy,
    },
    sidecar::{
        POLICY_NAME, SidecarProcess,
        requests::{acquire, call, metric, send_request},
    },
};
use pawl_lock::backend::{AcquireRequest, AcquireResponse, BackendEvent};
use serde_json::json;
use tokio::time::{Instant, timeout};

use super::fixture::{
    MODES, config_at, spawn_backend, spawn_backend_at, start_sidecar, wait_for_waiters,
};

/// Queues for a key, and returns whether its holder is notified of that.
async fn is_notified(holder: &BackendHandle, waiter: &BackendHandle, key: &str) -> bool {
    holder.clear_events();
    waiter
        .acquire_until_response(&acquire_request(key).queued())
        .await;

    let is_wanted = |event: &BackendEvent| matches!(event, BackendEvent::Wanted { .. });
    holder
        .receives_event(Duration::from_secs(1), is_wanted)
        .await
}

/// A retained hold depends on this (invariant: Prompt release).
#[tokio::test]
#[ignore = "waits until a sidecar stops listening"]
async fn a_reusable_hold_keeps_listening_and_a_former_waiter_stops() {
    join_all(MODES.map(async |mode| {
        let server = PostgresServer::start(PostgresOptions::default());
        let [reuser, leader, other] = [(); 3].map(|()| spawn_backend_at(&server, mode));
        let reusable = AcquireRequest {
            may_reuse: true,
            ..acquire_request("reused")
        };
        reuser.acquire_until_granted(&reusable).await;

        let former = acquire_request("led");
        let token = other.acquire_until_granted(&former).await.token;
        let standby = acquire_request("led").queued_with_ttl(Duration::from_secs(3));
        leader.expect_busy(&standby).await;
        other.expect_released(&former, token).await;
        leader
            .expect_event(|event| is_wakeup(event, &standby.key))
            .await;
        leader.expect_granted(&standby).await;

        wait_for("the leader to stop listening")
            .within(Duration::from_secs(25))
            .every(Duration::from_millis(500))
            .until(async || !is_notified(&leader, &other, "led").await)
            .await;
        assert!(is_notified(&reuser, &other, "reused").await, "{mode:?}");

        server.terminate_sessions();
        wait_for("the new session to listen")
            .until(async || is_notified(&reuser, &other, "reused").await)
            .await;
    }))
    .await;
}

/// Breaks the leases of `count` readers at once. Returns how often their sidecar renewed meanwhile.
async fn count_renewals_during_breaks(server: &PostgresServer, count: usize) -> u64 {
    const RENEWALS: &str =
        r#"pawl_backend_request_seconds_count{backend="postgres",operation="renew""#;
    let holder = start_sidecar(&server.url(), PostgresMode::Advisory).await;
    let on_call = start_sidecar(&server.url(), PostgresMode::Advisory).await;

    let key = format!("readers/{count}");
    let mut bodies = Vec::new();
    for _ in 0..count {
        let (_, token) = acquire(&holder, &key, r#"{"mode":"shared","ttl":"20s"}"#).await;
        bodies.push(json!({ "fencingToken": token, "reason": "r" }).to_string());
    }
    // A break spares a lease that may be younger than its request.
    tokio::time::sleep(Duration::from_secs(1)).await;

    let (started_at, before) = (Instant::now(), metric(&holder, RENEWALS).await);
    let path = format!("/v1/breaks/{POLICY_NAME}/{key}");
    let breaks = bodies
        .iter()
        .map(|body| call(&on_call, "POST", &path, body));
    for response in join_all(breaks).await {
        assert_eq!(response.status, 202, "{response:?}");
    }

    let renewals = metric(&holder, RENEWALS).await - before;
    let elapsed = started_at.elapsed();
    eprintln!("{count} readers: {elapsed:?}, {renewals} renewals");
    renewals
}

mod alone {
    use super::*;

    /// Only the first request waits for a renewal. A ttl has three of them.
    #[tokio::test]
    async fn the_readers_of_a_key_are_broken_within_a_ttl() {
        let server = PostgresServer::start(PostgresOptions::default());
        let renewals =
            join_all([2, 20].map(|count| count_renewals_during_breaks(&server, count))).await;

        assert!(renewals.iter().all(|count| *count < 3), "{renewals:?}");
    }
}

/// The key is released after a sidecar has queued, but before it has learned of that and listens.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_before_the_waiter_listens_is_not_missed() {
    let server = PostgresServer::start(PostgresOptions::default());
    let holder = spawn_backend_at(&server, PostgresMode::Advisory);
    let held = acquire_request("k");
    let token = holder.acquire_until_granted(&held).await.token;

    let proxy = TcpProxy::start_with_delay(server.port(), Duration::from_millis(150)).await;
    let url = format!("postgres://127.0.0.1:{}/postgres", proxy.port());
    let waiter = spawn_backend(config_at(&url, PostgresMode::Advisory));
    let waiting = acquire_request("k").queued();

    let release = async {
        wait_for("the waiter to queue")
            .until(async || holder.inspect(&held.key).await.waiters == 1)
            .await;
        holder.expect_released(&held, token).await;
    };
    let (response, ()) = tokio::join!(waiter.acquire(&waiting), release);

    if matches!(response, AcquireResponse::Busy(_)) {
        waiter
            .expect_event(|event| is_wakeup(event, &held.key))
            .await;
    }
}

#[tokio::test]
async fn a_holder_that_does_not_listen_lets_no_local_caller_overtake() {
    let server = PostgresServer::start(PostgresOptions::default());
    let holder = start_sidecar(&server.url(), PostgresMode::Advisory).await;
    let other = start_sidecar(&server.url(), PostgresMode::Advisory).await;
    let path = SidecarProcess::lock_path("k");

    // With this ttl, no renewal reports the remote waiter.
    let (lease, _) = acquire(&holder, "k", r#"{"ttl":"1m"}"#).await;
    let remote = send_request(other.api, "POST", &path, "");
    wait_for_waiters(&server, 1).await;
    let _local = send_request(holder.api, "POST", &path, "");
    wait_for("the local caller to queue")
        .until(async || metric(&holder, "pawl_lock_waiters").await == 1)
        .await;

    call(&holder, "DELETE", &lease, "").await;
    let response = timeout(Duration::from_secs(10), remote.response()).await;
    assert_eq!(
        response.expect("the older waiter should be next").status,
        200
    );
}
