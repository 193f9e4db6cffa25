//! Compares a client of Pawl with a reference client in the same peer program.
//!
//! The two run in alternating rounds, so that a slowdown of the machine affects both. A sidecar can
//! serve a cycle without its backend, so each comparison also counts the backend calls, and fails
//! if they contradict its workload.

use std::time::Duration;

use pawl_e2e::sidecar::SidecarProcess;
use tokio::time::sleep;

use crate::{
    Error,
    bench::{Bench, RunSettings, median},
    metrics::BackendCalls,
    peers::PeerProcess,
    results::Measurement,
    table::format_number,
};

/// The pause before each cycle. Cycles that run back to back keep every process awake, and make an
/// acquire wait for the previous release. An application does other things between its locks.
pub(crate) const THINK_TIME: Duration = Duration::from_millis(2);

/// How long a single caller holds each lock. A client's other threads fall asleep meanwhile, as they
/// do during real work.
const HOLD_TIME: Duration = Duration::from_millis(1);

/// The number of pods in [`Workload::HotKey`].
pub(crate) const HOT_KEY_PODS: usize = 10;

/// How long each of those pods holds the key, in milliseconds. The longer time is that of the demo.
pub(crate) const HOT_KEY_HOLDS_MS: [u32; 2] = [2, 20];

/// The number of callers in [`Workload::Throughput`].
const CONNECTIONS: usize = 64;

/// The number of callers in each of the [`Workload::Bursts`].
const BURST_SIZE: usize = 200;

/// After this time, a sidecar has released the keys that it retained by default.
const SETTLE_TIME: Duration = Duration::from_millis(1_200);

/// What the clients do in a round.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Workload {
    /// One caller with think time, and a fresh key each time. The result is a time.
    FreshKey,
    /// One caller with think time, and one key.
    SameKey,
    /// Many callers without think time, and a fresh key each time. The result is a rate.
    Throughput,
    /// Callers that arrive together, each with a fresh key. The result is the 99th percentile of
    /// their times.
    Bursts,
    /// The clients `NAME` and `NAME-2` pass a key back and forth. The result is a time.
    Handover,
    /// The clients `NAME-0`, `NAME-1` and so on compete for one key. The result is a rate.
    HotKey { hold_ms: u32 },
}

/// One row to measure.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Comparison<'a> {
    pub(crate) row: &'a str,
    pub(crate) workload: Workload,
    /// The name of Pawl's client in the peer program.
    pub(crate) ours: &'a str,
    /// The sidecars whose backend calls are counted for this client, if any.
    pub(crate) sidecars: &'a [&'a SidecarProcess],
    /// The name of the reference client, which also appears in the results.
    pub(crate) theirs: &'a str,
}

/// The result of one client's round.
#[derive(Debug)]
struct Round {
    cycles: f64,
    /// A time, or the cycles per second.
    value: f64,
    /// The result in words.
    description: String,
}

impl Comparison<'_> {
    /// Measures the row, and records the median of the rounds' ratios.
    pub(crate) async fn run(self, bench: &mut Bench, peer: &mut PeerProcess) -> Result<(), Error> {
        let settings = bench.settings;
        for client in [self.ours, self.theirs] {
            self.run_round(peer, client, settings).await?;
        }
        let calls_before = self.settled_calls().await?;

        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for _ in 0..settings.rounds {
            ours.push(self.run_round(peer, self.ours, settings).await?);
            theirs.push(self.run_round(peer, self.theirs, settings).await?);
        }

        let cycles: f64 = ours.iter().map(|round| round.cycles).sum();
        let backend_calls = self.calls_per_cycle(calls_before, cycles).await?;

        let mut ratios: Vec<f64> = std::iter::zip(&ours, &theirs)
            .map(|(ours, theirs)| ours.value / theirs.value)
            .collect();
        let [ours, theirs] = [ours, theirs].map(describe_median_round);
        let details = format!("{ours}; {} {theirs}", self.theirs);

        let mut measurement = Measurement::new(median(&mut ratios), details);
        // `median` has sorted the ratios.
        measurement.range = Some([ratios[0], ratios[ratios.len() - 1]]);
        measurement.backend_calls = backend_calls;
        bench.record(self.row, measurement)
    }

    /// Returns the backend calls for each cycle since `before`, and fails if they contradict the
    /// workload.
    async fn calls_per_cycle(
        self,
        before: BackendCalls,
        cycles: f64,
    ) -> Result<Option<f64>, Error> {
        if self.sidecars.is_empty() {
            return Ok(None);
        }

        let calls = self.settled_calls().await?;
        self.workload
            .check_acquires((calls.acquires - before.acquires) / cycles)
            .map_err(|error| format!("{}: {error}", self.row))?;
        Ok(Some((calls.total - before.total) / cycles))
    }

    async fn settled_calls(self) -> Result<BackendCalls, Error> {
        sleep(SETTLE_TIME).await;
        BackendCalls::of(self.sidecars).await
    }

    async fn run_round(
        self,
        peer: &mut PeerProcess,
        client: &str,
        settings: RunSettings,
    ) -> Result<Round, Error> {
        let millis = settings.round_duration.as_millis();
        let (cycles, value, description) = match self.workload {
            Workload::FreshKey | Workload::SameKey => {
                let is_same_key = self.workload == Workload::SameKey;
                let key = if is_same_key { self.row } else { "" };
                let (count, think_us) = (settings.cycles / 10, THINK_TIME.as_micros());
                let hold_us = HOLD_TIME.as_micros();

                let command = format!("cycles {client} {count} {think_us} {hold_us} {key}");
                let [acquire, release, total] = peer.send(&command).await?;
                let parts = [acquire, release].map(format_number).join(" + ");
                (f64::from(count), total, format!("{parts} µs"))
            }
            Workload::Throughput => {
                let command = format!("load {client} {CONNECTIONS} {millis}");
                let [cycles] = peer.send(&command).await?;
                let rate = cycles / settings.round_duration.as_secs_f64();
                (cycles, rate, format!("{rate:.0} cycles/s"))
            }
            Workload::Bursts => {
                // The round is longer, so that it meets several stalls.
                let command = format!("bursts {client} {BURST_SIZE} {}", 6 * millis);
                let [cycles, time] = peer.send(&command).await?;
                (cycles, time, format!("{time:.0} ms"))
            }
            Workload::Handover => {
                let command = format!("handover {client} {client}-2 {millis}");
                let [cycles, time] = peer.send(&command).await?;
                (cycles, time, format!("{time:.0} µs"))
            }
            Workload::HotKey { hold_ms } => {
                // The round is longer, so that it can show a pod that starves.
                let millis = 3 * millis;
                let hold_us = hold_ms * 1_000;
                let command = format!("contend {client} {HOT_KEY_PODS} {hold_us} {millis}");
                let [grants, seconds, wait_ms] = peer.send(&command).await?;

                let rate = grants / seconds;
                (
                    grants,
                    rate,
                    format!("{rate:.0} grants/s, max wait {wait_ms:.0} ms"),
                )
            }
        };

        Ok(Round {
            cycles,
            value,
            description,
        })
    }
}

impl Workload {
    /// Fails unless this many acquires at the backend for each cycle fit the workload's name.
    pub(crate) fn check_acquires(self, per_cycle: f64) -> Result<(), String> {
        let (is_plausible, expected) = match self {
            Self::SameKey => (per_cycle <= 0.25, "at most 0.25"),
            // The first pod may reuse its hold until it learns of the others.
            Self::HotKey { .. } => (per_cycle >= 0.9, "at least 0.9"),
            _ => (per_cycle >= 0.99, "at least 1"),
        };
        if is_plausible {
            return Ok(());
        }

        Err(format!(
            "expected {expected} acquires at the backend for each cycle of {self:?}, but counted \
             {per_cycle:.2}"
        ))
    }
}

fn describe_median_round(mut rounds: Vec<Round>) -> String {
    rounds.sort_by(|a, b| a.value.total_cmp(&b.value));
    rounds.swap_remove(rounds.len() / 2).description
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first figure is that of a throughput row that used to replay retained keys.
    #[test]
    fn a_row_fails_if_its_backend_calls_contradict_its_name() {
        assert!(Workload::Throughput.check_acquires(0.14).is_err());
        assert!(Workload::FreshKey.check_acquires(f64::NAN).is_err());
        assert!(Workload::SameKey.check_acquires(1.0).is_err());

        assert!(Workload::FreshKey.check_acquires(1.0).is_ok());
        assert!(Workload::SameKey.check_acquires(0.01).is_ok());
    }
}
