//! Tests of waiters whose holder dies, or whose watch misses changes.

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use futures::{StreamExt as _, stream};
use pawl_e2e::{
    harness::{
        AcquireRequestExt as _, TIMEOUT, assert_extended, is_wakeup, renew_request, wait_for,
    },
    server::{
        etcd::{EtcdServer, cluster::EtcdCluster},
        proxy::{ProxyFault, TcpProxy},
    },
    sidecar::SidecarProcess,
};
use pawl_lock::{Deadline, backend::BackendEvent};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::fixture::{
    assert_hold_survives, attempt_with_ttl_secs, config, queued_attempt_with_ttl_secs,
    spawn_backend, spawn_backend_at,
};
use crate::scenarios::standbys::a_poll_finds_a_release;

/// When the holder's process is killed, a waiter at another sidecar gets the key one ttl after the
/// last renewal, not two.
#[tokio::test]
async fn the_key_of_a_killed_sidecar_is_free_for_a_waiter_after_one_ttl() {
    const TTL: Duration = Duration::from_secs(6);
    let server = EtcdServer::start();
    let spec = json!({
        "backend": server.backend(),
        "lease": {"ttl": "6s"},
    });
    let (holder, waiter) = tokio::join!(SidecarProcess::start(&spec), SidecarProcess::start(&spec));

    let path = SidecarProcess::lock_path("key");
    let held = holder
        .connect()
        .await
        .unwrap()
        .acquire_stream(&path, "")
        .await;
    let held = held.unwrap();

    let mut waiter_connection = waiter.connect().await.unwrap();
    let acquire = waiter_connection.acquire(&path, r#"{"wait": "1m"}"#);
    let kill_holder = async {
        // Wait for longer than one ttl, so that the hold depends on its renewals.
        sleep(TTL + Duration::from_secs(1)).await;
        holder.kill();
        Instant::now()
    };
    let ((lease, granted_at), killed_at) = tokio::join!(
        async { (timeout(TIMEOUT, acquire).await, Instant::now()) },
        kill_holder
    );
    drop(held);

    lease.expect("the waiter should get the key").unwrap();
    let waited = granted_at - killed_at;
    eprintln!("granted {waited:?} after the holder's sidecar was killed");

    // The last renewal happened up to a third of the ttl before the kill.
    assert!(waited > TTL * 3 / 5, "{waited:?}");
    assert!(waited < TTL + Duration::from_secs(3), "{waited:?}");
}

/// While the waiter's sidecar is disconnected, the key is released and the history is compacted.
/// The waiter is still woken, and the other hold of its sidecar survives.
#[tokio::test]
async fn a_compaction_while_disconnected_loses_no_wakeup_and_no_hold() {
    let server = EtcdServer::start();
    let proxy = TcpProxy::start(server.port()).await;
    let a = spawn_backend_at(server.url());
    let b = spawn_backend_at(format!("http://127.0.0.1:{}", proxy.port()));
    b.expect_event(|event| *event == BackendEvent::Resync).await;
    let hold = attempt_with_ttl_secs(20);
    let next = queued_attempt_with_ttl_secs(20);
    let kept = attempt_with_ttl_secs(20).with_key("kept");
    let granted = a.expect_granted(&hold).await;
    let kept_grant = b.expect_granted(&kept).await;
    b.expect_busy(&next).await;

    b.clear_events();
    proxy.set_fault(ProxyFault::DelayAll);
    proxy.close_connections();
    a.expect_released(&hold, granted.token).await;
    server.compact().await;
    proxy.set_fault(ProxyFault::None);

    b.expect_event(|event| *event == BackendEvent::Resync).await;
    b.expect_granted(&next).await;
    let renewed = b.renew(&kept, kept_grant.token).await;
    assert_extended(renewed);
    a.expect_busy(&attempt_with_ttl_secs(20).with_key("kept"))
        .await;
}

/// After a reconnect, the watches of long-held keys start at revisions that etcd has compacted, so
/// it cancels them. That must not restart the other watches, which would read every record again.
#[tokio::test(flavor = "multi_thread")]
async fn a_compaction_and_a_reconnect_cause_no_lasting_reads() {
    let server = EtcdServer::start();
    // With this latency, the renewals read the records before most of the watches have started.
    let distant = TcpProxy::start_with_delay(server.port(), Duration::from_millis(25)).await;
    let proxy = TcpProxy::start(distant.port()).await;
    let a = spawn_backend_at(format!("http://127.0.0.1:{}", proxy.port()));
    let acquires = (0..500).map(async |number| {
        let hold = attempt_with_ttl_secs(60).with_key(&format!("held/{number}"));
        let token = a.acquire_until_granted(&hold).await.token;
        (hold, token)
    });
    let holds = futures::future::join_all(acquires).await;
    let renew_for = async |duration| {
        let started = Instant::now();
        while started.elapsed() < duration {
            let renewals = holds
                .iter()
                .map(|(hold, token)| a.renew_until_response(hold, *token));
            futures::future::join_all(renewals)
                .await
                .into_iter()
                .for_each(assert_extended);
            sleep(Duration::from_millis(10)).await;
        }
    };
    renew_for(Duration::from_millis(100)).await;

    server.compact().await;
    a.clear_events();
    proxy.close_connections();
    renew_for(Duration::from_secs(5)).await;

    // Each restart of all watches is reported as a resync. Only the reconnect may cause one.
    assert_eq!(a.events(), [BackendEvent::Resync]);
}

/// The watch lags because of a slow network, and the changes that it has not read yet are
/// compacted. The server cancels the watch, and its replacement wakes the waiter.
#[tokio::test]
async fn a_compaction_ahead_of_a_lagging_watch_loses_no_wakeup_and_no_hold() {
    let server = EtcdServer::start();
    let proxy = TcpProxy::start(server.port()).await;
    let a = spawn_backend_at(server.url());
    let b = spawn_backend_at(format!("http://127.0.0.1:{}", proxy.port()));
    b.expect_event(|event| *event == BackendEvent::Resync).await;
    let hold = attempt_with_ttl_secs(60);
    let next = queued_attempt_with_ttl_secs(60);
    let kept = attempt_with_ttl_secs(60).with_key("kept");
    let granted = a.expect_granted(&hold).await;
    let kept_grant = b.expect_granted(&kept).await;
    b.expect_busy(&next).await;

    // Let the first sweep pass. It would notice the stalled network, and a new connection would
    // have a new watch.
    sleep(Duration::from_secs(6)).await;

    wait_for("the watch to fall behind")
        .within(TIMEOUT * 2)
        .until(async || {
            // A connection is discarded 9 s after its last response, together with its watch. So
            // each round starts with a call that gets a response.
            let _ = b
                .backend
                .renew(&renew_request(&kept, kept_grant.token))
                .await;
            b.clear_events();
            proxy.set_fault(ProxyFault::DelayResponses);

            let is_behind = flood_watch(&server, Duration::from_secs(8)).await;
            if !is_behind {
                proxy.set_fault(ProxyFault::None);
                b.expect_busy(&next).await;
            }
            is_behind
        })
        .await;

    a.expect_released(&hold, granted.token).await;
    server.compact().await;
    proxy.set_fault(ProxyFault::None);

    b.expect_event(|event| is_wakeup(event, &next.key) || *event == BackendEvent::Resync)
        .await;
    b.expect_granted(&next).await;
    let renewed = b.renew(&kept, kept_grant.token).await;
    assert_extended(renewed);
}

/// Rewrites a watched record until the server reports a slow watcher. Returns false if that does
/// not happen within `limit`.
async fn flood_watch(server: &EtcdServer, limit: Duration) -> bool {
    let key = BASE64_STANDARD.encode("pawl/lock/=faults|kept");
    let response = server.call("kv/range", &json!({"key": key})).await;
    let value = response["kvs"][0]["value"].as_str().unwrap().to_owned();
    let record = BASE64_STANDARD.decode(value).unwrap();
    let mut record: serde_json::Value = serde_json::from_slice(&record).unwrap();
    record["noise"] = "x".repeat(10_000).into();
    let put = json!({"key": key, "value": BASE64_STANDARD.encode(record.to_string())});

    let start = Instant::now();
    while server
        .counter("etcd_debugging_mvcc_slow_watcher_total")
        .await
        == 0
    {
        if start.elapsed() > limit {
            return false;
        }
        let puts = stream::iter(0..200).map(|_| server.call("kv/put", &put));
        puts.buffer_unordered(20).collect::<Vec<_>>().await;
    }
    true
}

/// The leader dies while a sidecar waits, and that waiter still gets the key after the release.
/// Then the new holder dies together with the next leader. The election may delay the expiry of its
/// hold, but the key must never be free early.
#[tokio::test(flavor = "multi_thread")]
async fn waiters_are_served_after_the_leader_dies() {
    let cluster = tokio::task::block_in_place(|| EtcdCluster::start(3));
    let mut config = config(cluster.members()[0].url());
    config.endpoints = cluster.members().iter().map(EtcdServer::url).collect();
    let [a, b, c] = [(); 3].map(|()| spawn_backend(config.clone()));
    let hold = attempt_with_ttl_secs(10);
    let next = queued_attempt_with_ttl_secs(4);
    let granted = a.acquire_until_granted(&hold).await;
    b.expect_busy(&next).await;

    let old_leader = cluster.leader().await;
    old_leader.kill();
    b.clear_events();
    assert_hold_survives(&a, &hold, granted.token).await;

    a.expect_released(&hold, granted.token).await;
    let requested_at = Instant::now();
    let second = b.acquire_until_granted(&next).await;
    assert!(second.token > granted.token);
    assert!(requested_at.elapsed() < Duration::from_secs(5));
    tokio::task::block_in_place(|| old_leader.crash_and_restart());

    let last = queued_attempt_with_ttl_secs(4);
    c.expect_busy(&last).await;
    let deadline = requested_at + Deadline::validity(next.ttl);
    drop(b);
    cluster.leader().await.kill();
    let third = c.acquire_until_granted(&last).await;
    assert!(Instant::now() >= deadline, "the key was free too early");
    assert!(third.token > second.token);
}

#[tokio::test]
async fn a_lost_notification_costs_one_poll() {
    let server = EtcdServer::start();
    let [leader, standbys] = [(); 2].map(|()| spawn_backend_at(server.url()));
    a_poll_finds_a_release(leader, standbys).await;
}
