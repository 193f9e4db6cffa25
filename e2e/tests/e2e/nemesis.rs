//! Runs every backend under every fault that it must tolerate. See [`pawl_e2e::nemesis`].
//!
//! `make nemesis BACKEND=redis SECONDS=600 SEED=7` runs rounds on one backend for the given time,
//! and prints the seed of each round. Add a failing seed to `nemesis.seeds`, so that it always runs
//! first.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use pawl_e2e::{
    history::judge::Violation,
    nemesis::{
        Nemesis,
        plan::{Backend, Plan},
    },
    server::packets::{Packets, in_own_network},
};
use pawl_kit::clock::Clock;
use tokio::{runtime, task::JoinSet};

mod clients;

/// The seeds of rounds that have failed in the past. Each line has a backend and a seed.
const KEPT: &str = include_str!("nemesis.seeds");

/// Parses an environment variable. Returns `None` if it is unset or empty.
fn setting<T: std::str::FromStr>(name: &str) -> Option<T> {
    let value = std::env::var(name).ok().filter(|value| !value.is_empty())?;
    Some(
        value
            .parse()
            .unwrap_or_else(|_| panic!("{name}={value} cannot be parsed")),
    )
}

/// Returns the directory to which each round writes its history.
fn folder() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("nemesis")
}

fn kept(backend: Backend) -> impl Iterator<Item = u64> {
    let lines = KEPT.lines().filter(|line| !line.starts_with('#'));
    let of_backend = lines.filter_map(move |line| line.strip_prefix(backend.name()));
    of_backend.map(|seed| seed.trim().parse().unwrap())
}

/// The seed of a regular test run. It is fixed, so that the same commit always faces the same
/// faults. `make nemesis`, which also runs every night, picks random seeds.
const FIRST: u64 = 1;

/// Runs the regression seeds and then new seeds: at least one, and more until
/// `PAWL_NEMESIS_SECONDS` have passed. Returns the number of failed rounds.
async fn run(backend: Backend, packets: Option<Packets>) -> u32 {
    let clock = Clock::system();
    let start = clock.now();
    let seconds = setting("PAWL_NEMESIS_SECONDS");
    let time = Duration::from_secs(seconds.unwrap_or(0));
    let first: u64 = match (setting("PAWL_NEMESIS_SEED"), seconds) {
        (Some(seed), _) => seed,
        (None, None) => FIRST,
        (None, Some(_)) => rand::random::<u32>().into(),
    };

    let mut nemesis = Nemesis::start(backend, packets).await;
    let mut failed = 0;
    let kept_until = kept(backend).count();
    for (round, seed) in kept(backend).chain(first..).enumerate() {
        let plans = [
            Some(Plan::strict(backend, seed)),
            Plan::lossy(backend, seed),
        ];
        for plan in plans {
            let Some(plan) = plan else { continue };
            let report = nemesis.play(plan, true, &folder()).await;
            eprintln!("{backend}: {report}");
            failed += u32::from(!report.violations.is_empty() || !report.has_teeth());
        }

        if round >= kept_until && clock.now().saturating_since(start) >= time {
            break;
        }
    }

    failed
}

/// Runs the nemesis on each backend, and asserts that no round fails. The backends run
/// concurrently, because they mostly wait.
///
/// `test` must be the full name of the calling test, which is run again in its own network
/// namespace.
fn keep_their_promises(test: &str, backends: &[Backend]) {
    in_own_network(test, |packets| {
        let runtime = runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build();

        runtime.unwrap().block_on(async {
            let mut runs = JoinSet::new();
            for &backend in backends {
                runs.spawn(async move { (backend, run(backend, packets).await) });
            }
            let results = runs.join_all().await;

            let failed: Vec<_> = results.iter().filter(|(_, failed)| *failed > 0).collect();
            assert!(
                failed.is_empty(),
                "rounds that failed, by backend: {failed:?}; see above, and {}",
                folder().display()
            );
        });
    });
}

#[test]
fn redis_and_etcd_keep_their_guarantees_under_faults() {
    keep_their_promises(
        concat!(
            module_path!(),
            "::redis_and_etcd_keep_their_guarantees_under_faults"
        ),
        &[Backend::Redis, Backend::Etcd],
    );
}

/// Runs the backend in `PAWL_NEMESIS_BACKEND`, or else every backend that is not optional, for
/// `PAWL_NEMESIS_SECONDS`.
#[test]
#[ignore = "make nemesis runs it"]
fn chosen_backends_keep_their_guarantees_under_faults() {
    let only: Option<Backend> = setting("PAWL_NEMESIS_BACKEND");
    let mut backends = Backend::ALL.to_vec();
    backends.retain(|&backend| only.map_or(!backend.is_optional(), |only| only == backend));
    keep_their_promises(
        concat!(
            module_path!(),
            "::chosen_backends_keep_their_guarantees_under_faults"
        ),
        &backends,
    );
}

#[test]
fn other_backends_keep_their_guarantees_under_faults() {
    keep_their_promises(
        concat!(
            module_path!(),
            "::other_backends_keep_their_guarantees_under_faults"
        ),
        &[
            Backend::Redlock,
            Backend::Advisory,
            Backend::Row,
            Backend::Pooled,
            Backend::Zookeeper,
            Backend::Bucket,
        ],
    );
}

/// Shows that the history checker can fail. If the resource does not compare fencing tokens, late
/// holders overwrite newer values, and the checker must detect that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_fencing_updates_are_lost_and_the_check_sees_it() {
    let mut plan = Plan::strict(Backend::Redis, 1);
    plan.faults.truncate(2);

    let mut nemesis = Nemesis::start(Backend::Redis, None).await;
    let report = nemesis.play(plan, false, &folder().join("unfenced")).await;

    let is_lost = |violation: &Violation| {
        matches!(
            violation,
            Violation::LostUpdate { .. } | Violation::StaleWrite { .. }
        )
    };
    assert!(report.violations.iter().any(is_lost), "{report}");
}
