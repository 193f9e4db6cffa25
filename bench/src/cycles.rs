//! Clients that acquire and release one lock after another, and the comparison of two of them.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use pawl_e2e::sidecar::Sidecar;
use pawl_kit::clock::Clock;

use crate::{Error, bench::Bench, by_hand::ByHand, caller::Caller, peers::Peer};

/// A client that runs cycles.
pub(crate) trait Cycles {
    /// Runs `cycles` cycles, all with `key`, or each with a fresh key. Fails if a lock is held or was lost.
    async fn run(&mut self, cycles: u32, key: Option<&str>) -> Result<(), Error>;
}

/// The next key that no client has used.
fn fresh() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("fresh/{}", NEXT.fetch_add(1, Ordering::Relaxed))
}

impl Cycles for Caller {
    async fn run(&mut self, cycles: u32, key: Option<&str>) -> Result<(), Error> {
        let same = key.map(Sidecar::lock);
        let mut last = 0;
        for _ in 0..cycles {
            let path = same.clone().unwrap_or_else(|| Sidecar::lock(&fresh()));
            let lease = self.acquire(&path, "").await?;
            if same.is_some() && lease.token <= last {
                return Err(format!("the fencing token {} follows {last}", lease.token).into());
            }
            last = lease.token;
            self.release(&lease.id).await?;
        }
        Ok(())
    }
}

impl Cycles for ByHand {
    async fn run(&mut self, cycles: u32, key: Option<&str>) -> Result<(), Error> {
        for _ in 0..cycles {
            self.cycle(&key.map_or_else(fresh, str::to_owned)).await?;
        }
        Ok(())
    }
}

impl Cycles for Peer {
    async fn run(&mut self, cycles: u32, key: Option<&str>) -> Result<(), Error> {
        let command = format!("{cycles} {}", key.unwrap_or_default());
        self.ask(command.trim_end()).await.map(drop)
    }
}

/// Measures the rows `PREFIX-cold` and `PREFIX-repeated`.
pub(crate) async fn against(
    bench: &mut Bench,
    prefix: &str,
    ours: &mut impl Cycles,
    name: &str,
    theirs: &mut impl Cycles,
) -> Result<(), Error> {
    compare(bench, &format!("{prefix}-cold"), None, ours, name, theirs).await?;
    // Each row has its own key, because the sidecar of an earlier row may retain that one.
    compare(
        bench,
        &format!("{prefix}-repeated"),
        Some(prefix),
        ours,
        name,
        theirs,
    )
    .await
}

/// Compares the time of a cycle.
pub(crate) async fn compare(
    bench: &mut Bench,
    row: &str,
    key: Option<&str>,
    ours: &mut impl Cycles,
    name: &str,
    theirs: &mut impl Cycles,
) -> Result<(), Error> {
    let (round, batch) = (bench.effort.round, bench.effort.cycles / 10);
    let reference = (name, async || micros(theirs, key, round, batch).await);
    bench
        .compare(
            row,
            "µs",
            async || micros(ours, key, round, batch).await,
            reference,
        )
        .await
}

/// The mean time of a cycle in one round. Cycles run in batches, because another program needs an exchange for each command.
async fn micros(
    client: &mut impl Cycles,
    key: Option<&str>,
    round: Duration,
    batch: u32,
) -> Result<f64, Error> {
    let clock = Clock::system();
    let (start, mut cycles) = (clock.now(), 0);
    loop {
        client.run(batch, key).await?;
        cycles += batch;
        let time = clock.now().saturating_since(start);
        if time >= round {
            return Ok(time.as_secs_f64() * 1e6 / f64::from(cycles));
        }
    }
}
