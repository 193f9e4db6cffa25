//! Waiters, while their holder dies or the server loses what they watch.

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use futures::{StreamExt as _, stream};
use pawl_e2e::{
    server::{
        etcd::{EtcdServer, cluster::EtcdCluster},
        proxy::{Fault, Proxy},
    },
    sidecar::Sidecar as Process,
};
use pawl_lock::{
    Deadline,
    backend::{BackendEvent, RenewResponse},
};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::bench::{PATIENCE, Sidecar, attempt, config, on_key, waiting};

/// The holder's process is killed. The waiter of another sidecar gets the key one ttl after the last renewal, not two.
#[tokio::test]
async fn the_key_of_a_killed_sidecar_is_free_for_a_waiter_after_one_ttl() {
    const TTL: Duration = Duration::from_secs(6);
    let server = EtcdServer::start();
    let spec = json!({
        "backend": {"etcd": {"endpoints": [server.url()]}},
        "lease": {"ttl": "6s"},
    });
    let (holder, waiter) = tokio::join!(Process::start(&spec), Process::start(&spec));
    let path = Process::lock("key");
    let held = holder.connect().await.unwrap().stream(&path, "").await;
    let held = held.unwrap();
    let mut other = waiter.connect().await.unwrap();
    let waits = other.acquire(&path, r#"{"wait": "1m"}"#);
    let killed = async {
        // Longer than a ttl, so that the hold lives by its renewals.
        sleep(TTL + Duration::from_secs(1)).await;
        holder.kill();
        Instant::now()
    };
    let (lease, killed) = tokio::join!(
        async { (timeout(PATIENCE, waits).await, Instant::now()) },
        killed
    );
    drop(held);
    let (lease, granted) = lease;
    lease.expect("it is granted").unwrap();
    let waited = granted - killed;
    eprintln!("granted {waited:?} after the death of the holder's sidecar");
    // The last renewal was up to a third of the ttl before the death.
    assert!(waited > TTL * 3 / 5, "{waited:?}");
    assert!(waited < TTL + Duration::from_secs(3), "{waited:?}");
}

/// The history is compacted while the connection of the waiter's sidecar is cut, and the key is released meanwhile. The
/// waiter is woken all the same, and what its sidecar holds stays held.
#[tokio::test]
async fn a_compaction_while_the_watch_is_cut_costs_no_wake_up_and_no_hold() {
    let server = EtcdServer::start();
    let proxy = Proxy::start(server.port()).await;
    let a = Sidecar::at(server.url());
    let b = Sidecar::at(format!("http://127.0.0.1:{}", proxy.port()));
    b.hears(|event| *event == BackendEvent::Resync).await;
    let (hold, next) = (attempt(20), waiting(20));
    let kept = on_key("kept", attempt(20));
    let granted = a.take(&hold).await;
    let kept_grant = b.take(&kept).await;
    b.refused(&next).await;

    b.forget_events();
    proxy.set(Fault::HoldAll);
    proxy.cut();
    a.let_go(&hold, granted).await;
    server.compact().await;
    proxy.set(Fault::None);
    b.hears(|event| *event == BackendEvent::Resync).await;
    b.take(&next).await;
    let renewed = b.renew(&kept, kept_grant).await.unwrap();
    assert!(
        matches!(renewed, RenewResponse::Extended { .. }),
        "{renewed:?}"
    );
    a.refused(&on_key("kept", attempt(20))).await;
}

/// The watch is behind, because the sidecar's network is slow, when what it has not read yet is compacted. The server ends the watch, and
/// the next one wakes the waiter.
#[tokio::test]
async fn a_compaction_of_what_the_watch_has_not_read_costs_no_wake_up_and_no_hold() {
    let server = EtcdServer::start();
    let proxy = Proxy::start(server.port()).await;
    let a = Sidecar::at(server.url());
    let b = Sidecar::at(format!("http://127.0.0.1:{}", proxy.port()));
    b.hears(|event| *event == BackendEvent::Resync).await;
    let (hold, next) = (attempt(60), waiting(60));
    let kept = on_key("kept", attempt(60));
    let granted = a.take(&hold).await;
    let kept_grant = b.take(&kept).await;
    b.refused(&next).await;

    // Its first sweep would notice that the network does not answer, and another connection has another watch.
    sleep(Duration::from_secs(6)).await;
    let start = Instant::now();
    loop {
        // A connection is given up 9 s after its last answer, and its watch ends with it. So each round begins with an answer.
        let _ = b.renew(&kept, kept_grant).await;
        b.forget_events();
        proxy.set(Fault::HoldAnswers);
        if a_watch_falls_behind(&server, Duration::from_secs(8)).await {
            break;
        }
        assert!(start.elapsed() < PATIENCE * 2, "no watch is ever behind");
        proxy.set(Fault::None);
        b.refused(&next).await;
    }
    a.let_go(&hold, granted).await;
    server.compact().await;
    proxy.set(Fault::None);
    b.hears(|event| *event == BackendEvent::Resync).await;
    b.take(&next).await;
    let renewed = b.renew(&kept, kept_grant).await.unwrap();
    assert!(
        matches!(renewed, RenewResponse::Extended { .. }),
        "{renewed:?}"
    );
}

/// Writes a record that is watched until the server cannot send all of it. False if that does not happen within `limit`.
async fn a_watch_falls_behind(server: &EtcdServer, limit: Duration) -> bool {
    let key = BASE64_STANDARD.encode("pawl/lock/=faults|kept");
    let answer = server.call("kv/range", &json!({"key": key})).await;
    let value = answer["kvs"][0]["value"].as_str().unwrap().to_owned();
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

/// The leader dies while others wait: they are woken by the release after it. Then a holder dies together with the
/// next leader. The new one gives all leases their whole ttl again, so that the key is free later, and never earlier.
#[tokio::test(flavor = "multi_thread")]
async fn waiters_are_served_after_the_leader_died() {
    let cluster = tokio::task::block_in_place(|| EtcdCluster::start(3));
    let mut config = config(cluster.members()[0].url());
    config.endpoints = cluster.members().iter().map(EtcdServer::url).collect();
    let [a, b, c] = [(); 3].map(|()| Sidecar::new(config.clone()));
    let (hold, next) = (attempt(10), waiting(4));
    let granted = a.take_in_the_end(&hold).await;
    b.refused(&next).await;

    let dead = cluster.leader().await;
    dead.kill();
    b.forget_events();
    let start = Instant::now();
    while !matches!(
        timeout(Duration::from_secs(2), a.renew(&hold, granted)).await,
        Ok(Ok(RenewResponse::Extended { .. }))
    ) {
        assert!(start.elapsed() < PATIENCE, "no other member serves");
    }
    a.let_go(&hold, granted).await;
    let called = Instant::now();
    let second = b.take_in_the_end(&next).await;
    assert!(second.token > granted.token);
    assert!(called.elapsed() < Duration::from_secs(5));
    tokio::task::block_in_place(|| dead.crash_and_restart());

    let last = waiting(4);
    c.refused(&last).await;
    let believed = called + Deadline::validity(next.ttl);
    drop(b);
    cluster.leader().await.kill();
    let third = c.take_in_the_end(&last).await;
    assert!(Instant::now() >= believed, "the key was free too early");
    assert!(third.token > second.token);
}
