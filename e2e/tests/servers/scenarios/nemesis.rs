//! Runs a backend under every fault that it must tolerate. See [`pawl_e2e::nemesis`].
//!
//! `make nemesis BACKEND=redis SECONDS=600 SEED=7` runs rounds on one backend for the given time,
//! and prints the seed of each round. Add a failing seed to `nemesis.seeds`, so that it always runs
//! first. `PAWL_NEMESIS_FLOOD=false` leaves out the flood, which needs an idle machine.

use std::{collections::BTreeMap, time::Duration};

use pawl_e2e::{
    nemesis::{
        Nemesis,
        plan::{BackendSetup, Fault, RoundPlan},
        repeat_until_meaningful,
    },
    server::packets::{PacketFilter, in_network_namespace},
};
use pawl_kit::clock::Clock;
use tokio::runtime;

/// The seeds of rounds that have failed in the past. Each line has a backend and a seed.
const REGRESSION_SEEDS: &str = include_str!("../nemesis.seeds");

/// Parses an environment variable. Returns `None` if it is unset or empty.
fn parse_env<T: std::str::FromStr>(name: &str) -> Option<T> {
    let value = std::env::var(name).ok().filter(|value| !value.is_empty())?;
    Some(
        value
            .parse()
            .unwrap_or_else(|_| panic!("{name}={value} cannot be parsed")),
    )
}

fn regression_seeds(backend: &str) -> impl Iterator<Item = u64> {
    let lines = REGRESSION_SEEDS
        .lines()
        .filter(|line| !line.starts_with('#'));
    let seeds = lines.filter_map(move |line| line.strip_prefix(backend));
    seeds.map(|seed| seed.trim().parse().unwrap())
}

/// The seed of a regular test run. It is fixed, so that the same commit always faces the same
/// faults. `make nemesis`, which also runs every night, picks random seeds.
const DEFAULT_SEED: u64 = 1;

/// Yields the regression seeds and then new seeds: `default_count` of them, or with
/// `PAWL_NEMESIS_SECONDS` at least one, and more until that time has passed.
pub(crate) fn round_seeds(backend: &str, default_count: u64) -> impl Iterator<Item = u64> {
    let clock = Clock::system();
    let start = clock.now();
    let seconds = parse_env("PAWL_NEMESIS_SECONDS");
    let duration = Duration::from_secs(seconds.unwrap_or(0));
    let first_seed: u64 = match (parse_env("PAWL_NEMESIS_SEED"), seconds) {
        (Some(seed), _) => seed,
        (None, None) => DEFAULT_SEED,
        (None, Some(_)) => rand::random::<u32>().into(),
    };

    let min_count = if seconds.is_some() { 1 } else { default_count };
    let new_seeds = (first_seed..).take_while(move |seed| {
        seed - first_seed < min_count || clock.now().saturating_since(start) < duration
    });
    regression_seeds(backend).chain(new_seeds)
}

/// Runs the rounds of [`round_seeds`], and asserts that none fails.
async fn run_rounds(backend: BackendSetup, packets: Option<PacketFilter>) {
    let seeds = round_seeds(backend.name(), 1);
    let mut nemesis = Nemesis::start(backend, packets).await;
    let mut failed = 0_u32;
    // With a random seed, the faults of a round may leave no quiet moment for some of the checks.
    // So each level of guarantees needs only one round that has tested enough.
    let mut is_tested_by_level = BTreeMap::new();
    for seed in seeds {
        // A round that panics prints no report.
        eprintln!("{backend}: starting seed {seed}");

        let plans = [
            Some(RoundPlan::strict(backend, seed)),
            RoundPlan::lossy(backend, seed),
        ];
        for plan in plans {
            let Some(mut plan) = plan else { continue };
            if parse_env("PAWL_NEMESIS_FLOOD") == Some(false) {
                plan.faults.retain(|fault| *fault != Fault::Overload);
            }

            let fencing_enabled = true;
            let report = repeat_until_meaningful(async || {
                let report = nemesis.run_round(plan.clone(), fencing_enabled).await;
                eprintln!("{backend}: {report}");
                report
            })
            .await;
            failed += u32::from(!report.violations.is_empty());
            *is_tested_by_level.entry(report.plan.level).or_insert(false) |= report.is_meaningful();
        }
    }

    for (level, is_tested) in is_tested_by_level {
        if !is_tested {
            eprintln!("{backend}: no round has tested enough of {level:?}; is the machine busy?");
            failed += 1;
        }
    }
    assert!(
        failed == 0,
        "{failed} rounds failed on {backend}; see above"
    );
}

/// Runs the nemesis on a backend, and asserts that no round fails.
///
/// `test` must be the full name of the calling test. The test binary uses it to run that test again
/// in a network namespace of its own.
pub(crate) fn run_nemesis(test: &str, backend: BackendSetup) {
    in_network_namespace(test, |packets| {
        let runtime = runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build();

        runtime.unwrap().block_on(run_rounds(backend, packets));
    });
}
