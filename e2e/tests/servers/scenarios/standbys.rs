//! Scenarios with a leader and its idle standbys.
//!
//! Each standby writes its own entry every few minutes. Set `PAWL_STANDBY_SECONDS=300` to include
//! those writes, as the figure for Kubernetes in `docs/development/scale.md` does.

use std::time::Duration;

use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, acquire_request, wait_for},
    server::proxy::TcpProxy,
    sidecar::{SidecarProcess, requests::call},
};
use tokio::time::{Instant, sleep};

/// How long a new queue takes to settle. Until then, many standbys still write their own entries.
const WARM_UP: Duration = Duration::from_secs(30);

/// Starts replicas that all request one key through `proxy`. Returns their traffic in kB/s.
pub(crate) async fn idle_traffic(
    proxy: &TcpProxy,
    replicas: usize,
    start_sidecar: impl AsyncFn() -> SidecarProcess,
) -> usize {
    let path = SidecarProcess::lock_path(&format!("leader-of-{replicas}"));
    let mut sidecars = Vec::new();
    let mut streams = Vec::new();
    for _ in 0..replicas {
        let sidecar = start_sidecar().await;
        let connection = sidecar.connect().await.unwrap();
        let stream = connection.acquire_stream(&path, r#"{"wait": "1h"}"#).await;
        streams.push(stream.unwrap());
        sidecars.push(sidecar);
    }

    let are_all_queued =
        async || call(&sidecars[0], "GET", &path, "").await.body["waitingSidecars"] == replicas - 1;
    wait_for("all standbys to queue")
        .every(Duration::from_millis(200))
        .within(Duration::from_mins(1))
        .until(&are_all_queued)
        .await;
    sleep(WARM_UP).await;

    let seconds = std::env::var("PAWL_STANDBY_SECONDS").map_or(30, |text| text.parse().unwrap());
    let started_at = Instant::now();
    let before = proxy.forwarded_bytes();
    sleep(Duration::from_secs(seconds)).await;
    let millis = usize::try_from(started_at.elapsed().as_millis()).unwrap();
    let traffic = (proxy.forwarded_bytes() - before) / millis;

    eprintln!("{replicas} replicas: {traffic} kB/s");
    wait_for("all standbys to be queued still")
        .until(&are_all_queued)
        .await;
    drop(streams);
    traffic
}

/// The record is so large that a poll reads only its version, and the standbys have no watch.
pub(crate) async fn a_poll_finds_a_release(leader: BackendHandle, mut standbys: BackendHandle) {
    standbys.stop_background_task();
    let hold = acquire_request("leader");
    let token = leader.acquire_until_granted(&hold).await.token;

    let waiters = [50, 40, 30, 20, 10]
        .map(|age| acquire_request("leader").queued_with_age(Duration::from_secs(age)));
    for waiter in waiters.iter().chain(&waiters) {
        standbys.expect_busy(waiter).await;
    }

    leader.expect_released(&hold, token).await;
    standbys.expect_granted(&waiters[0]).await;
}
