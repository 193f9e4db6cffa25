//! Tests of how many calls each operation needs, as counted by the server.

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use futures::future::join_all;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, assert_extended, is_wakeup},
    server::{etcd::EtcdServer, proxy::TcpProxy},
    sidecar::SidecarProcess,
};
use pawl_lock::{backend::BackendEvent, profile::BackendProfile};
use serde_json::json;
use tokio::time::sleep;

use super::fixture::{attempt_with_ttl_secs, spawn_backend_at};
use crate::scenarios::standbys::idle_traffic;

/// Returns the number of key-value calls that the server has handled.
async fn count_calls(server: &EtcdServer) -> usize {
    let mut sum = 0;
    for method in ["Txn", "Range", "Put", "DeleteRange"] {
        let name = format!("grpc_server_handled_total{{grpc_code=\"OK\",grpc_method=\"{method}\"");
        sum += server.counter(&name).await;
    }
    usize::try_from(sum).unwrap()
}

/// Locking a new key costs what `docs/development/servers.md` states.
#[tokio::test]
async fn a_cold_cycle_takes_two_calls() {
    const CYCLES: usize = 50;
    let server = EtcdServer::start();
    let sidecar = spawn_backend_at(server.url());
    let cycle = async |number: usize| {
        let hold = attempt_with_ttl_secs(60).with_key(&format!("fresh/{number}"));
        let granted = sidecar.expect_granted(&hold).await;
        sidecar.expect_released(&hold, granted.token).await;
    };

    // The first cycle also connects, so it is not counted.
    cycle(0).await;
    let before = count_calls(&server).await;
    for number in 1..=CYCLES {
        cycle(number).await;
    }
    let counted = count_calls(&server).await - before;

    // A cycle that takes longer than 20 ms starts a watch, which may read the record. The division
    // rounds those few extra calls away.
    assert_eq!(
        counted / CYCLES,
        BackendProfile::ETCD.round_trips,
        "{counted} calls"
    );
}

/// The first renewal of each hold writes its record. After that, renewing all holds takes one write
/// and a few reads.
#[tokio::test]
async fn renewing_many_holds_takes_few_calls() {
    const HOLDS: usize = 300;
    let server = EtcdServer::start();
    let a = spawn_backend_at(server.url());

    let mut holds = Vec::new();
    for number in 0..HOLDS {
        let hold = attempt_with_ttl_secs(60).with_key(&format!("held/{number}"));
        let granted = a.expect_granted(&hold).await;
        holds.push((hold, granted));
    }

    let mut before = 0;
    for round in 0..5 {
        if round == 1 {
            before = count_calls(&server).await;
        }
        let renewals = holds
            .iter()
            .map(|(hold, granted)| a.renew(hold, granted.token));
        for renewed in join_all(renewals).await {
            assert_extended(renewed);
        }
    }

    let counted = count_calls(&server).await - before;
    assert!(counted <= 8, "{counted} calls");
}

/// Changes to a lock are sent only to the sidecars that use it.
#[tokio::test]
async fn a_sidecar_receives_no_events_for_the_locks_of_others() {
    let server = EtcdServer::start();
    let sidecars = [(); 6].map(|()| spawn_backend_at(server.url()));
    for sidecar in &sidecars {
        sidecar
            .expect_event(|event| *event == BackendEvent::Resync)
            .await;
        // Each sidecar holds a lock of its own.
        sidecar
            .expect_granted(
                &attempt_with_ttl_secs(60).with_key(&format!("{}", rand::random::<u64>())),
            )
            .await;
    }

    // Wait for the watches of these locks to start.
    sleep(Duration::from_millis(300)).await;

    let count_events = async || server.counter("etcd_debugging_mvcc_events_total").await;
    let before = count_events().await;
    for number in 0..100 {
        let hold = attempt_with_ttl_secs(60).with_key(&format!("fresh/{number}"));
        let granted = sidecars[0].expect_granted(&hold).await;
        sidecars[0].expect_released(&hold, granted.token).await;
    }

    let sent = count_events().await - before;
    assert!(sent < 50, "{sent} events");
}

/// Returns how often the record of `key` was written, and its size in bytes.
async fn read_record(server: &EtcdServer, key: &str) -> (usize, usize) {
    let name = BASE64_STANDARD.encode(format!("pawl/lock/=faults|{key}"));
    let response = server.call("kv/range", &json!({"key": name})).await;

    let field = |name: &str| response["kvs"][0][name].as_str().unwrap();
    let value = BASE64_STANDARD.decode(field("value")).unwrap();
    (field("version").parse().unwrap(), value.len())
}

/// Each write sends the whole record to every waiter, so only the bytes grow with the queue.
#[tokio::test]
async fn a_hand_over_takes_two_writes_and_wakes_one_waiter_of_any_queue() {
    const HAND_OVERS: usize = 3;
    let server = EtcdServer::start();

    for length in [4, 40] {
        let key = format!("queue-of-{length}");
        let mut queue = Vec::new();
        for _ in 0..=length {
            let attempt = attempt_with_ttl_secs(600).with_key(&key);
            let attempt = attempt.queued_with_ttl(Duration::from_mins(10));
            let sidecar = spawn_backend_at(server.url());
            sidecar.acquire_until_response(&attempt).await;
            queue.push((sidecar, attempt));
        }

        let (mut holder, mut hold) = queue.remove(0);
        let mut token = holder.expect_granted(&hold).await.token;
        let (writes_before, bytes) = read_record(&server, &key).await;
        for _ in 0..HAND_OVERS {
            holder.expect_released(&hold, token).await;
            (holder, hold) = queue.remove(0);
            holder.expect_event(|it| is_wakeup(it, &hold.key)).await;
            token = holder.expect_granted(&hold).await.token;
        }

        let (writes, _) = read_record(&server, &key).await;
        eprintln!("{length} waiters: {bytes} bytes");
        assert_eq!(writes - writes_before, 2 * HAND_OVERS);
        assert!(bytes <= 250 * (length + 2), "{bytes} bytes");

        let mut other_events = queue.iter().flat_map(|(sidecar, _)| sidecar.events());
        assert!(!other_events.any(|it| is_wakeup(&it, &hold.key)));
    }
}

mod alone {
    use super::*;

    #[tokio::test]
    #[ignore = "runs 60 sidecars for a minute"]
    async fn idle_standbys_cause_little_traffic() {
        let server = EtcdServer::start();
        let measure = async |replicas| {
            let proxy = TcpProxy::start(server.port()).await;
            let spec = json!({"backend": EtcdServer::backend_at([proxy.port()])});
            idle_traffic(&proxy, replicas, async || {
                SidecarProcess::start(&spec).await
            })
            .await
        };

        let (ten, fifty) = tokio::join!(measure(10), measure(50));
        assert!(ten <= 50 && fifty <= 400, "{ten} and {fifty} kB/s");
    }
}
