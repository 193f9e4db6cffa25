//! A key that moves from one sidecar to a waiter at another.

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

/// By then the waiter is queued.
const QUEUED: Duration = Duration::from_millis(5);
const KEY: &str = "moving";

/// A client of one lock.
pub(super) trait Holder {
    /// Waits for the lock and keeps it.
    async fn hold(&mut self) -> Result<(), Error>;
    /// Releases it.
    async fn free(&mut self) -> Result<(), Error>;
}

/// A connection to a sidecar, and the lease.
struct Client(Caller, String);

impl Holder for Client {
    async fn hold(&mut self) -> Result<(), Error> {
        let path = Sidecar::lock(KEY);
        self.1 = self.0.acquire(&path, r#"{"wait":"30s"}"#).await?.id;
        Ok(())
    }

    async fn free(&mut self) -> Result<(), Error> {
        self.0.release(&self.1).await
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

/// Compares two sidecars with this policy to two clients of the reference.
pub(super) async fn measure(
    bench: &mut Bench,
    row: &str,
    spec: &Value,
    (name, mut theirs): (&str, [impl Holder; 2]),
) -> Result<(), Error> {
    let (a, b) = (
        Sidecar::start_as("a", spec).await,
        Sidecar::start_as("b", spec).await,
    );
    let mut ours =
        [Caller::of(&a).await?, Caller::of(&b).await?].map(|caller| Client(caller, String::new()));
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

/// The median time from the start of a release to the grant of the waiter, in µs.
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
