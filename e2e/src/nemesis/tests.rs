//! Tests the rule for rounds that have tested too little.

use super::*;

/// Returns the report of a round with `granted` grants, during which the machine stalled once.
fn stalled_round(granted: u32) -> RoundReport {
    RoundReport {
        plan: RoundPlan::strict(BackendSetup::Redis, 1),
        stats: HistoryStats {
            granted,
            applied_writes: granted,
            failed: 1,
            rejected_writes: 1,
            stalls: 1,
            ..HistoryStats::default()
        },
        free_try_locks: MIN_FREE_TRY_LOCKS,
        permit_waits: 1,
        cron_runs: 1,
        duration: Duration::ZERO,
        violations: Vec::new(),
    }
}

#[tokio::test]
async fn a_round_that_did_too_little_is_repeated_at_most_twice() {
    for (grants, last, is_meaningful) in [
        ([100, 1, 2, 3], 100, true),
        ([1, 2, 100, 3], 100, true),
        ([1, 2, 3, 100], 3, false),
    ] {
        let mut rounds = grants.into_iter().map(stalled_round);

        let report = repeat_until_meaningful(async || rounds.next().unwrap()).await;

        assert_eq!(report.stats.granted, last, "{grants:?}");
        assert_eq!(report.is_meaningful(), is_meaningful, "{grants:?}");
    }
}

#[tokio::test]
async fn a_repetition_does_not_hide_a_violation() {
    let mut failed = stalled_round(1);
    failed.violations.push(Violation::LostUpdate {
        key: "key".to_owned(),
        values: (2, 1),
    });
    let mut rounds = [failed, stalled_round(100)].into_iter();

    let report = repeat_until_meaningful(async || rounds.next().unwrap()).await;

    assert_eq!(report.violations.len(), 1);
}
