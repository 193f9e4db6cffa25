//! Runs this backend under random faults.

use pawl_e2e::{
    history::checker::Violation,
    nemesis::{
        Nemesis,
        plan::{BackendSetup, RoundPlan},
    },
};

use crate::scenarios::nemesis::history_directory;

mod killed_connections;

nemesis_test!(redis_keeps_its_guarantees: Redis);
nemesis_test!(
    #[ignore = "runs rounds of faults for minutes"]
    sentinel_keeps_its_guarantees: Sentinel
);
nemesis_test!(
    #[ignore = "runs rounds of faults for minutes"]
    cluster_keeps_its_guarantees: Cluster
);

/// Shows that the history checker can fail. If the resource does not compare fencing tokens, late
/// holders overwrite newer values, and the checker must detect that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_checker_detects_lost_updates_without_fencing() {
    let mut plan = RoundPlan::strict(BackendSetup::Redis, 1);
    plan.faults.truncate(2);

    let mut nemesis = Nemesis::start(BackendSetup::Redis, None).await;
    let fencing_enabled = false;
    let report = nemesis
        .run_round(plan, fencing_enabled, &history_directory().join("unfenced"))
        .await;

    let is_lost_update = |violation: &Violation| {
        matches!(
            violation,
            Violation::LostUpdate { .. } | Violation::StaleWrite { .. }
        )
    };
    assert!(report.violations.iter().any(is_lost_update), "{report}");
}
