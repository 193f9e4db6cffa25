//! Runs cycles (an acquire and its release) back to back, and compares two clients' times per
//! cycle.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use pawl_e2e::sidecar::Sidecar;
use pawl_kit::clock::Clock;

use crate::{Error, bench::Bench, by_hand::ByHand, caller::Caller, peers::Peer};

/// A client that runs cycles.
pub(crate) trait Cycles {
    /// Runs `cycles` cycles, all on `key`, or each on a fresh key if `key` is `None`. Fails if a
    /// lock is already held or was lost.
    async fn run(&mut self, cycles: u32, key: Option<&str>) -> Result<(), Error>;
}

/// Returns a key that this process has not used before.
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

/// Measures the rows `<prefix>-cold` (fresh keys) and `<prefix>-repeated` (the same key).
pub(crate) async fn against(
    bench: &mut Bench,
    prefix: &str,
    ours: &mut impl Cycles,
    name: &str,
    theirs: &mut impl Cycles,
) -> Result<(), Error> {
    compare(bench, &format!("{prefix}-cold"), None, ours, name, theirs).await?;

    // Each row uses its own key, because the sidecar of an earlier row may still retain that row's
    // key.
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

/// Compares the two clients' times per cycle, and records the ratio in `row`.
pub(crate) async fn compare(
    bench: &mut Bench,
    row: &str,
    key: Option<&str>,
    ours: &mut impl Cycles,
    name: &str,
    theirs: &mut impl Cycles,
) -> Result<(), Error> {
    let round = bench.effort.round;
    let batch = bench.effort.cycles / 10;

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

/// Runs one round, and returns the mean time per cycle in µs. Cycles run in batches, because each
/// command to an external client costs a round trip over its pipes.
async fn micros(
    client: &mut impl Cycles,
    key: Option<&str>,
    round: Duration,
    batch: u32,
) -> Result<f64, Error> {
    let clock = Clock::system();
    let start = clock.now();
    let mut cycles = 0;

    loop {
        client.run(batch, key).await?;
        cycles += batch;
        let time = clock.now().saturating_since(start);
        if time >= round {
            return Ok(time.as_secs_f64() * 1e6 / f64::from(cycles));
        }
    }
}
