//! Measures how long it takes to hand a key over from one sidecar to a waiter at another.

use std::time::Duration;

use pawl_e2e::sidecar::Sidecar;
use pawl_kit::clock::Clock;
use serde_json::Value;
use tokio::time::sleep;

use crate::{
    Error,
    bench::{Bench, median},
    by_hand::ByHand,
    caller::Caller,
    peers::Peer,
};

/// How long the holder waits before releasing, so that the waiter has time to queue.
const QUEUED: Duration = Duration::from_millis(5);
const KEY: &str = "moving";

/// A client that can acquire and release the contended key.
pub(super) trait Holder {
    /// Waits for the lock and keeps holding it.
    async fn hold(&mut self) -> Result<(), Error>;

    /// Releases the lock.
    async fn free(&mut self) -> Result<(), Error>;
}

/// A connection to a sidecar, with the id of the lease that it acquired last.
struct Client {
    api: Caller,
    lease_id: String,
}

impl Holder for Client {
    async fn hold(&mut self) -> Result<(), Error> {
        let path = Sidecar::lock(KEY);
        self.lease_id = self.api.acquire(&path, r#"{"wait":"30s"}"#).await?.id;
        Ok(())
    }

    async fn free(&mut self) -> Result<(), Error> {
        self.api.release(&self.lease_id).await
    }
}

impl Holder for ByHand {
    async fn hold(&mut self) -> Result<(), Error> {
        self.wait(KEY).await
    }

    async fn free(&mut self) -> Result<(), Error> {
        self.release(KEY).await
    }
}

impl Holder for Peer {
    async fn hold(&mut self) -> Result<(), Error> {
        self.ask(&format!("hold {KEY}")).await.map(drop)
    }

    async fn free(&mut self) -> Result<(), Error> {
        self.ask("free").await.map(drop)
    }
}

/// Compares the handover between two sidecars that use `spec` with the handover between two
/// reference clients.
pub(super) async fn measure(
    bench: &mut Bench,
    row: &str,
    spec: &Value,
    (name, mut theirs): (&str, [impl Holder; 2]),
) -> Result<(), Error> {
    let a = Sidecar::start_as("a", spec).await;
    let b = Sidecar::start_as("b", spec).await;
    let connections = [Caller::of(&a).await?, Caller::of(&b).await?];
    let mut ours = connections.map(|api| Client {
        api,
        lease_id: String::new(),
    });

    let round = bench.effort.round;
    let reference = (name, async || handovers(&mut theirs, round).await);
    bench
        .compare(
            row,
            "µs",
            async || handovers(&mut ours, round).await,
            reference,
        )
        .await
}

/// Passes the lock back and forth for one round. Returns the median time from the start of a
/// release to the waiter's grant, in µs.
async fn handovers(pair: &mut [impl Holder; 2], round: Duration) -> Result<f64, Error> {
    let clock = Clock::system();
    let [holder, waiter] = pair;
    let mut times = Vec::new();

    holder.hold().await?;
    let end = clock.now().saturating_add(round);
    while times.is_empty() || clock.now() < end {
        let granted = async {
            waiter.hold().await?;
            Ok::<_, Error>(clock.now())
        };
        let released = async {
            sleep(QUEUED).await;
            let start = clock.now();
            holder.free().await?;
            Ok(start)
        };

        let (granted, released) = tokio::try_join!(granted, released)?;
        times.push(granted.saturating_since(released).as_secs_f64() * 1e6);
        std::mem::swap(holder, waiter);
    }

    holder.free().await?;
    Ok(median(&mut times))
}
