//! Tests that sidecar processes report lost leases.

use pawl_e2e::{
    harness::{TIMEOUT, next_stream_event},
    http::EventStream,
    server::zookeeper::ZookeeperServer,
    sidecar::SidecarProcess,
};
use rustix::process::Signal;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::fixture::{TICK, TTL, shared_server};

/// Acquires a key with an event stream, and returns the stream and the token.
async fn hold_with_stream(sidecar: &SidecarProcess) -> (EventStream, u64) {
    let connection = sidecar.connect().await.unwrap();
    let body = r#"{"wait": "20s"}"#;
    let mut stream = connection
        .acquire_stream(&SidecarProcess::lock_path("stall"), body)
        .await
        .unwrap();
    let grant = next_stream_event(&mut stream, "granted", TIMEOUT).await;
    (stream, grant["fencingToken"].as_u64().unwrap())
}

/// While a sidecar is paused, its hold expires and the next waiter gets the key. Once the sidecar
/// resumes, it reports the loss to its application.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_sidecar_loses_its_lease_and_reports_it() {
    let spec = json!({
        "purpose": "Correctness",
        "backend": shared_server().backend(),
        "lease": {"ttl": "6s"},
    });
    let (holder_sidecar, other) = tokio::join!(
        SidecarProcess::start_with_identity("one", &spec),
        SidecarProcess::start_with_identity("other", &spec)
    );

    let mut owner = holder_sidecar.connect().await.unwrap();
    let path = SidecarProcess::lock_path("stopped");
    let lease = owner.acquire(&path, "").await.unwrap();

    holder_sidecar.signal(Signal::STOP);
    let mut waiter = other.connect().await.unwrap();
    let next = waiter.acquire(&path, r#"{"wait":"20s"}"#).await.unwrap();
    assert!(next.token > lease.token);

    holder_sidecar.signal(Signal::CONT);
    let error = owner
        .release(&lease.id)
        .await
        .expect_err("the lease should be lost");
    assert!(error.to_string().contains("410"), "{error}");
}

mod alone {
    use super::*;

    /// When the server is paused, the application is notified of the loss within the ttl.
    #[tokio::test]
    async fn a_paused_server_ends_a_lease_in_time() {
        let server = ZookeeperServer::start(TICK);
        let spec = json!({
            "purpose": "Correctness",
            "backend": server.backend(),
            "lease": {"ttl": "6s", "retain": "0s"},
        });
        let sidecar = SidecarProcess::start(&spec).await;

        let (mut stream, token) = hold_with_stream(&sidecar).await;
        next_stream_event(&mut stream, "renewed", TIMEOUT).await;

        let paused = Instant::now();
        server.pause();
        next_stream_event(&mut stream, "uncertain", TIMEOUT).await;
        next_stream_event(&mut stream, "lost", TIMEOUT).await;
        let elapsed = paused.elapsed();
        assert!(elapsed < TTL, "the loss was reported after {elapsed:?}");

        sleep((TTL + TICK).saturating_sub(paused.elapsed())).await;
        server.resume();
        let (_stream, next) = hold_with_stream(&sidecar).await;
        assert!(next > token, "{next} after {token}");
    }
}
