//! Notices of lost leases from sidecar processes.

use pawl_e2e::{http::Stream, server::zookeeper::ZookeeperServer, sidecar::Sidecar as Process};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::backends::zookeeper::bench::{PATIENCE, TICK, TTL, shared};

async fn until(stream: &mut Stream, event: &str) -> Value {
    let heard = async {
        while let Some((name, data)) = stream.next().await.unwrap() {
            if name == event {
                return serde_json::from_str(&data).unwrap();
            }
        }
        panic!("the stream ended before {event}");
    };
    timeout(PATIENCE, heard)
        .await
        .unwrap_or_else(|_| panic!("{event} did not come"))
}

async fn held(sidecar: &Process) -> (Stream, u64) {
    let connection = sidecar.connect().await.unwrap();
    let body = r#"{"wait": "20s"}"#;
    let mut stream = connection
        .stream(&Process::lock("stall"), body)
        .await
        .unwrap();
    let grant = until(&mut stream, "granted").await;
    (stream, grant["fencingToken"].as_u64().unwrap())
}

/// The server is stopped: the application is notified of the loss before the ttl has passed.
#[tokio::test]
async fn a_server_that_stands_still_ends_a_lease_in_time() {
    let server = ZookeeperServer::start(TICK);
    let spec = json!({
        "purpose": "Correctness",
        "backend": {"zookeeper": {
            "servers": [format!("127.0.0.1:{}", server.port())],
        }},
        "lease": {"ttl": "6s", "retain": "0s"},
    });
    let sidecar = Process::start(&spec).await;
    let (mut stream, token) = held(&sidecar).await;
    until(&mut stream, "renewed").await;
    let paused = Instant::now();
    server.pause();
    until(&mut stream, "uncertain").await;
    until(&mut stream, "lost").await;
    let after = paused.elapsed();
    assert!(after < TTL, "it was notified after {after:?}");
    sleep((TTL + TICK).saturating_sub(paused.elapsed())).await;
    server.resume();
    let (_stream, next) = held(&sidecar).await;
    assert!(next > token, "{next} after {token}");
}

/// The next holder is served when the hold of a sidecar that is stopped has expired. When it continues, its application
/// is notified of the loss first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sidecar_that_is_stopped_loses_its_lease_and_says_so() {
    let spec = json!({
        "purpose": "Correctness",
        "backend": {"zookeeper": {
            "servers": [format!("127.0.0.1:{}", shared().port())],
        }},
        "lease": {"ttl": "6s"},
    });
    let (one, other) = tokio::join!(
        Process::start_as("one", &spec),
        Process::start_as("other", &spec)
    );
    let mut owner = one.connect().await.unwrap();
    let path = Process::lock("stopped");
    let lease = owner.acquire(&path, "").await.unwrap();
    one.signal(Signal::STOP);
    let mut waiter = other.connect().await.unwrap();
    let next = waiter.acquire(&path, r#"{"wait":"20s"}"#).await.unwrap();
    assert!(next.token > lease.token);
    one.signal(Signal::CONT);
    let error = owner.release(&lease.id).await.expect_err("it was lost");
    assert!(error.to_string().contains("410"), "{error}");
}
