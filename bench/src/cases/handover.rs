//! Measures how long it takes to hand a key over from one sidecar to a waiter at another.

use std::time::Duration;

use pawl_e2e::sidecar::SidecarProcess;
use pawl_kit::clock::Clock;
use serde_json::Value;
use tokio::time::sleep;

use crate::{
    Error,
    advisory_client::AdvisoryLockClient,
    api_client::ApiClient,
    bench::{Bench, median},
    peers::PeerProcess,
};

/// How long the holder waits before releasing, so that the waiter has time to queue.
const QUEUE_DELAY: Duration = Duration::from_millis(5);
const KEY: &str = "moving";

/// A client that can acquire and release the contended key.
pub(super) trait LockClient {
    /// Waits for the lock and keeps holding it.
    async fn lock(&mut self) -> Result<(), Error>;

    /// Releases the lock.
    async fn unlock(&mut self) -> Result<(), Error>;
}

/// A connection to a sidecar, with the id of the lease that it acquired last.
struct SidecarLockClient {
    api: ApiClient,
    lease_id: String,
}

impl LockClient for SidecarLockClient {
    async fn lock(&mut self) -> Result<(), Error> {
        let path = SidecarProcess::lock_path(KEY);
        self.lease_id = self.api.acquire(&path, r#"{"wait":"30s"}"#).await?.id;
        Ok(())
    }

    async fn unlock(&mut self) -> Result<(), Error> {
        self.api.release(&self.lease_id).await
    }
}

impl LockClient for AdvisoryLockClient {
    async fn lock(&mut self) -> Result<(), Error> {
        self.wait_for_lock(KEY).await
    }

    async fn unlock(&mut self) -> Result<(), Error> {
        self.release(KEY).await
    }
}

impl LockClient for PeerProcess {
    async fn lock(&mut self) -> Result<(), Error> {
        self.send(&format!("hold {KEY}")).await.map(drop)
    }

    async fn unlock(&mut self) -> Result<(), Error> {
        self.send("free").await.map(drop)
    }
}

/// Compares the handover between two sidecars that use `spec` with the handover between two
/// reference clients.
pub(super) async fn measure(
    bench: &mut Bench,
    row: &str,
    spec: &Value,
    (name, mut theirs): (&str, [impl LockClient; 2]),
) -> Result<(), Error> {
    let a = SidecarProcess::start_with_identity("a", spec).await;
    let b = SidecarProcess::start_with_identity("b", spec).await;
    let connections = [
        ApiClient::connect_to(&a).await?,
        ApiClient::connect_to(&b).await?,
    ];
    let mut ours = connections.map(|api| SidecarLockClient {
        api,
        lease_id: String::new(),
    });

    let round = bench.settings.round_duration;
    let reference = (name, async || {
        median_handover_micros(&mut theirs, round).await
    });
    bench
        .compare(
            row,
            "µs",
            async || median_handover_micros(&mut ours, round).await,
            reference,
        )
        .await
}

/// Passes the lock back and forth for one round. Returns the median time from the start of a
/// release to the waiter's grant, in µs.
async fn median_handover_micros(
    pair: &mut [impl LockClient; 2],
    round: Duration,
) -> Result<f64, Error> {
    let clock = Clock::system();
    let [holder, waiter] = pair;
    let mut times = Vec::new();

    holder.lock().await?;
    let end = clock.now().saturating_add(round);
    while times.is_empty() || clock.now() < end {
        let granted = async {
            waiter.lock().await?;
            Ok::<_, Error>(clock.now())
        };
        let released = async {
            sleep(QUEUE_DELAY).await;
            let start = clock.now();
            holder.unlock().await?;
            Ok(start)
        };

        let (granted, released) = tokio::try_join!(granted, released)?;
        times.push(granted.saturating_since(released).as_secs_f64() * 1e6);
        std::mem::swap(holder, waiter);
    }

    holder.unlock().await?;
    Ok(median(&mut times))
}
