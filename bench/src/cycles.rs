//! Runs cycles (an acquire and its release) back to back, and compares two clients' times per
//! cycle.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use pawl_e2e::sidecar::SidecarProcess;
use pawl_kit::clock::Clock;

use crate::{
    Error, advisory_client::AdvisoryLockClient, api_client::ApiClient, bench::Bench,
    peers::PeerProcess,
};

/// A client that runs cycles.
pub(crate) trait CycleRunner {
    /// Runs `cycles` cycles, all on `key`, or each on a fresh key if `key` is `None`. Fails if a
    /// lock is already held or was lost.
    async fn run(&mut self, cycles: u32, key: Option<&str>) -> Result<(), Error>;
}

/// Returns a key that this process has not used before.
fn fresh_key() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("fresh/{}", NEXT.fetch_add(1, Ordering::Relaxed))
}

impl CycleRunner for ApiClient {
    async fn run(&mut self, cycles: u32, key: Option<&str>) -> Result<(), Error> {
        let repeated_path = key.map(SidecarProcess::lock_path);
        let mut last_token = 0;

        for _ in 0..cycles {
            let path = repeated_path
                .clone()
                .unwrap_or_else(|| SidecarProcess::lock_path(&fresh_key()));
            let lease = self.acquire(&path, "").await?;
            if repeated_path.is_some() && lease.token <= last_token {
                return Err(
                    format!("the fencing token {} follows {last_token}", lease.token).into(),
                );
            }
            last_token = lease.token;
            self.release(&lease.id).await?;
        }
        Ok(())
    }
}

impl CycleRunner for AdvisoryLockClient {
    async fn run(&mut self, cycles: u32, key: Option<&str>) -> Result<(), Error> {
        for _ in 0..cycles {
            self.cycle(&key.map_or_else(fresh_key, str::to_owned))
                .await?;
        }
        Ok(())
    }
}

impl CycleRunner for PeerProcess {
    async fn run(&mut self, cycles: u32, key: Option<&str>) -> Result<(), Error> {
        let command = format!("{cycles} {}", key.unwrap_or_default());
        self.send(command.trim_end()).await.map(drop)
    }
}

/// Measures the rows `<prefix>-cold` (fresh keys) and `<prefix>-repeated` (the same key).
pub(crate) async fn compare_cold_and_repeated(
    bench: &mut Bench,
    prefix: &str,
    ours: &mut impl CycleRunner,
    name: &str,
    theirs: &mut impl CycleRunner,
) -> Result<(), Error> {
    compare_cycle_time(bench, &format!("{prefix}-cold"), None, ours, name, theirs).await?;

    // Each row uses its own key, because the sidecar of an earlier row may still retain that row's
    // key.
    compare_cycle_time(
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
pub(crate) async fn compare_cycle_time(
    bench: &mut Bench,
    row: &str,
    key: Option<&str>,
    ours: &mut impl CycleRunner,
    name: &str,
    theirs: &mut impl CycleRunner,
) -> Result<(), Error> {
    let round = bench.settings.round_duration;
    let batch = bench.settings.cycles / 10;

    let reference = (name, async || {
        mean_cycle_micros(theirs, key, round, batch).await
    });
    bench
        .compare(
            row,
            "µs",
            async || mean_cycle_micros(ours, key, round, batch).await,
            reference,
        )
        .await
}

/// Runs one round, and returns the mean time per cycle in µs. Cycles run in batches, because each
/// command to an external client costs a round trip over its pipes.
async fn mean_cycle_micros(
    client: &mut impl CycleRunner,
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
        let elapsed = clock.now().saturating_since(start);
        if elapsed >= round {
            return Ok(elapsed.as_secs_f64() * 1e6 / f64::from(cycles));
        }
    }
}
