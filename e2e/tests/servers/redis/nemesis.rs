//! Runs this backend under random faults.

use pawl_e2e::{
    history::checker::Violation,
    nemesis::{
        Nemesis,
        plan::{BackendSetup, RoundPlan},
    },
};

use crate::scenarios::nemesis::round_seeds;

mod cut_off_primary;
mod evidence;
mod killed_connections;
mod sentinel_rounds;
mod stray_sentinel;

nemesis_test!(redis_keeps_its_guarantees: Redis);
nemesis_test!(
    #[ignore = "runs rounds of faults for minutes"]
    sentinel_keeps_its_guarantees: Sentinel
);
nemesis_test!(
    #[ignore = "runs rounds of faults for minutes"]
    cluster_keeps_its_guarantees: Cluster
);

/// `make nemesis BACKEND=sentinel` selects this by the start of its name.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "runs rounds of faults for a minute"]
async fn sentinel_keeps_its_guarantees_if_the_primary_is_cut_off() {
    for seed in round_seeds("cut-off", cut_off_primary::ROUND_COUNT) {
        cut_off_primary::run_round(seed).await;
    }
}

/// `make nemesis BACKEND=sentinel` selects this too.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "runs rounds of faults for half a minute"]
async fn sentinel_keeps_its_guarantees_if_one_names_another_primary() {
    for seed in round_seeds("stray", stray_sentinel::ROUND_COUNT) {
        stray_sentinel::run_round(seed).await;
    }
}

/// Shows that the history checker can fail. If the resource does not compare fencing tokens, late
/// holders overwrite newer values, and the checker must detect that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_checker_detects_lost_updates_without_fencing() {
    let mut plan = RoundPlan::strict(BackendSetup::Redis, 1);
    plan.faults.truncate(2);

    let mut nemesis = Nemesis::start(BackendSetup::Redis, None).await;
    let fencing_enabled = false;
    let report = nemesis.run_round(plan, fencing_enabled).await;

    let is_lost_update = |violation: &Violation| {
        matches!(
            violation,
            Violation::LostUpdate { .. } | Violation::StaleWrite { .. }
        )
    };
    assert!(report.violations.iter().any(is_lost_update), "{report}");
}

/// Shows that the recovery pause is what keeps a key from a second holder when writes are lost.
async fn assert_only_the_pause_prevents_an_overlap(backend: BackendSetup) {
    /// A round fails only if a lost lease is still valid when somebody wants its key.
    const MAX_ROUNDS: u64 = 5;

    // With these seeds, a single Redis restarts without its data.
    let plan = |round: u64| RoundPlan::lossy(backend, 4 * round).unwrap();
    let fencing_enabled = true;
    let mut nemesis = Nemesis::start(backend, None).await;

    let report = nemesis.run_round(plan(0), fencing_enabled).await;
    eprintln!("{backend}: {report}");
    assert!(report.violations.is_empty(), "{report}");

    nemesis.disable_recovery_pause();
    for round in 1..=MAX_ROUNDS {
        let report = nemesis.run_round(plan(round), fencing_enabled).await;
        eprintln!("{backend}, without the pause: {report}");

        let is_overlap = |it: &Violation| matches!(it, Violation::OverlappingLeases { .. });
        if report.violations.iter().any(is_overlap) {
            return;
        }
    }
    panic!("no leases overlapped in {MAX_ROUNDS} rounds without the pause");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs rounds of faults for half a minute"]
async fn a_restart_needs_the_recovery_pause() {
    assert_only_the_pause_prevents_an_overlap(BackendSetup::Redis).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs rounds of faults for a minute"]
async fn a_sentinel_failover_needs_the_recovery_pause() {
    assert_only_the_pause_prevents_an_overlap(BackendSetup::Sentinel).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs rounds of faults for a minute"]
async fn a_cluster_failover_needs_the_recovery_pause() {
    assert_only_the_pause_prevents_an_overlap(BackendSetup::Cluster).await;
}
