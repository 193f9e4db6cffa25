//! Tests that a server with spare capacity is not taken for an overloaded one, whatever delays its
//! responses (invariant: Bounded resources). `floods` has the other half.

use std::{ops::RangeInclusive, time::Duration};

use futures::future::join_all;
use pawl_lock::backend::BackendProfile;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{
    floods::{Request, SPEC, hold, send},
    harness::{Harness, ScriptedResponse, with_harness},
    serial_server::{LatencyPattern, SerialServer},
};

const STEP: Duration = Duration::from_millis(10);
const RUN_TIME: Duration = Duration::from_secs(8);
/// Just below a quarter of the call timeout.
const MAX_STALL_MS: u64 = 495;

/// A server, and the callers that use half of its capacity.
#[derive(Debug)]
struct World {
    service_time: Duration,
    pattern: LatencyPattern,
    /// The callers of this many steps arrive together.
    steps_per_burst: u32,
}

impl World {
    fn from_seed(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut millis =
            |range: RangeInclusive<u64>| Duration::from_millis(rng.random_range(range));

        // The bits of the seed select the kinds of delay, so that a few seeds combine all of them.
        let has = |bit: u64| u32::from(seed & (1 << bit) != 0);
        let jitter = millis(20..=100) * has(0);
        let retransmission = Duration::from_millis(200) * has(1);
        let stall = millis(200..=MAX_STALL_MS).saturating_sub(jitter + retransmission) * has(2);
        let max_round_trip = if has(3) == 1 { 200 } else { 20 };

        let pattern = LatencyPattern {
            round_trip: millis(1..=max_round_trip),
            jitter,
            retransmission,
            stall,
            stall_period: millis(1_000..=2_000),
            seed,
        };
        let service_time = millis(1..=4) * rng.random_range(1..=4);
        let steps_per_burst = [1, rng.random_range(2..=75)][rng.random_range(0..2)];
        Self {
            service_time,
            pattern,
            steps_per_burst,
        }
    }

    /// Returns the calls per second that the server completes with the largest window.
    fn capacity(&self) -> f64 {
        let pattern = &self.pattern;
        let max_window = 2 * u32::try_from(BackendProfile::MEMORY.max_calls).unwrap();
        let latency = pattern.round_trip + pattern.jitter + pattern.retransmission;

        let time_per_call = self.service_time.max(latency / max_window);
        let working_share = 1.0 - pattern.stall.div_duration_f64(pattern.stall_period);
        working_share / time_per_call.as_secs_f64()
    }

    /// Runs lock cycles, and asserts that each of them succeeds and that no lease is lost.
    async fn run(&self, harness: &Harness) {
        let leases = hold(harness, 5);
        let server = SerialServer::new(harness.engine.clock(), self.service_time, self.pattern);
        harness.script.set_all(&ScriptedResponse::Serial(server));

        // A cycle has two calls.
        let cycle_interval = Duration::from_secs_f64(4.0 / self.capacity());
        let mut cycles = Vec::new();
        let mut started = 0;
        for step in (0..).take_while(|step| STEP * *step < RUN_TIME) {
            while step % self.steps_per_burst == 0 && cycle_interval * started <= STEP * step {
                let cycle = send(harness.clone(), Request::Cycle, started);
                cycles.push(tokio::task::spawn_local(cycle));
                started += 1;
            }
            harness.advance(STEP).await;
        }
        harness.advance_secs(4).await;

        let results = join_all(cycles).await;
        let errors = Vec::from_iter(results.into_iter().filter_map(|cycle| cycle.unwrap().err()));
        assert!(
            errors.is_empty(),
            "{} of {started} failed with {:?} in {self:?}",
            errors.len(),
            errors[0]
        );
        for lease in &leases {
            assert!(harness.engine.get_lease(lease).is_ok(), "{self:?}");
        }
    }
}

fn run_seeds(seeds: impl Iterator<Item = u64>) {
    for seed in seeds {
        with_harness(SPEC, async |harness| {
            World::from_seed(seed).run(&harness).await;
        });
    }
}

#[test]
fn half_of_the_capacity_is_never_refused() {
    run_seeds(0..16);
}

#[test]
#[ignore = "takes minutes"]
fn half_of_the_capacity_is_never_refused_with_more_seeds() {
    run_seeds(16..256);
}
