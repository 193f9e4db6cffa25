//! The response of `/api/overview`: everything on the live page. Its figures come from one
//! snapshot of the store, so that the tiles, the bars and the table agree.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};

use super::report::{MAX_DISPLAYED, MAX_REPORT_AGE_MS};
use super::{Bank, BankRole, api, mode::LockMode, timeline};
use crate::clock;
use crate::store::{AccountSums, DeductionSums, MIXED_LOCKS, ModeResult, StoreError, StoreSummary};

/// Returns the results of the lock modes, the timeline, the newest accounts, the replicas and
/// their locks.
pub(super) async fn build(bank: &Bank) -> Result<Value, StoreError> {
    let summary = bank.store.summary(MAX_DISPLAYED).await?;
    let timeline = timeline::history(bank, &summary).await?;

    let mut replicas = bank.store.monitoring.reports(MAX_REPORT_AGE_MS).await?;
    for report in &mut replicas {
        if let Ok(mode) = LockMode::deserialize(&report["mode"]) {
            report["label"] = mode.label_on(report["locks"]["backend"].as_str()).into();
        }
    }

    let phase_seconds = match bank.role {
        BankRole::Replica => None,
        BankRole::RacePage { phase_time } => Some(phase_time.as_secs()),
    };

    Ok(json!({
        "replica": bank.replica,
        "nowMs": clock::wall_ms(),
        "phaseSeconds": phase_seconds,
        "results": list_results(&summary.modes),
        "accounts": summary.newest.iter().map(api::account_json).collect::<Value>(),
        "accountSums": list_account_sums(&summary),
        "totals": summary.account_totals(),
        "timeline": timeline,
        "locks": merge_locks(&replicas),
        "replicas": replicas,
    }))
}

/// Lists the results in display order. The page compares `none` with `sidecar`, so these two are
/// listed even before their first deduction.
fn list_results(results: &[ModeResult]) -> Vec<Value> {
    let modes = LockMode::ALL.map(|mode| (mode.name(), mode.label()));
    let others = [(MIXED_LOCKS, "Mixed locks"), ("unknown", "Unknown mode")];
    let compared = [LockMode::None, LockMode::Sidecar].map(LockMode::name);

    let describe = |(mode, label)| {
        let found = results.iter().find(|result| result.mode == mode);
        let empty = compared.contains(&mode).then(DeductionSums::default);

        let mut result = json!(found.map(|result| result.sums).or(empty)?);
        result["mode"] = json!(mode);
        result["label"] = json!(label);
        Some(result)
    };
    modes
        .into_iter()
        .chain(others)
        .filter_map(describe)
        .collect()
}

/// Returns the last rows of the table of accounts: what the listed accounts lack of the total, and
/// the total, which is that of the modes' results.
fn list_account_sums(summary: &StoreSummary) -> Vec<Value> {
    let StoreSummary { older, all, .. } = summary;
    let total = summary.total();
    let before_resets = DeductionSums {
        deductions: total.deductions - all.sums.deductions,
        lost_updates: total.lost_updates - all.sums.lost_updates,
        lost_amount: total.lost_amount - all.sums.lost_amount,
    };

    let row = |label: &str, accounts: Option<&AccountSums>, sums: DeductionSums| {
        let mut row = json!(sums);
        row["label"] = json!(label);
        row["balance"] = json!(accounts.map(|accounts| accounts.balance));
        row["expected"] = json!(accounts.map(|accounts| accounts.expected));
        row
    };

    let mut rows = Vec::new();
    match older.accounts {
        0 => {}
        1 => rows.push(row("1 older account", Some(older), older.sums)),
        n => rows.push(row(&format!("{n} older accounts"), Some(older), older.sums)),
    }
    if before_resets != DeductionSums::default() {
        rows.push(row("Before resets", None, before_resets));
    }
    if all.accounts > 1 || !rows.is_empty() {
        rows.push(row("Total", Some(all), total));
    }
    rows
}

/// Combines the locks in the replicas' reports.
///
/// The replicas report at different moments, so a key's former holder can still be in one report
/// when the next is in another. The bank's locks are exclusive, and the highest token is the
/// latest.
fn merge_locks(reports: &[Value]) -> Value {
    let all_locks = || reports.iter().map(|report| &report["locks"]);

    let lists = all_locks().filter_map(|locks| locks["leases"].as_array());
    let mut leases: Vec<&Value> = lists.flatten().collect();
    leases.sort_by_key(|lease| lease["fencingToken"].as_u64());
    let mut latest = BTreeMap::new();
    for lease in leases {
        latest.insert(lease["key"].as_str(), lease);
    }

    // Replicas that share a sidecar report the same waiters.
    let waiters: BTreeMap<String, u64> = all_locks()
        .filter_map(|locks| Some((locks["source"].to_string(), locks["waiters"].as_u64()?)))
        .collect();

    let down = reports.iter().filter(|report| report["sidecar"] == "down");
    json!({
        "leases": latest.into_values().collect::<Vec<_>>(),
        "isTruncated": all_locks().any(|locks| locks["isTruncated"] == true),
        "waiters": waiters.values().sum::<u64>(),
        "unknownReplicas": down.map(|report| &report["name"]).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_has_one_holder_although_the_reports_are_from_different_moments() {
        // The latest holder is neither in the first report nor in the last.
        let lease = |token| json!({"key": "account/ann", "fencingToken": token});
        let reports = [8, 10, 9].map(|token| json!({"locks": {"leases": [lease(token)]}}));

        assert_eq!(merge_locks(&reports)["leases"], json!([lease(10)]));
    }

    #[test]
    fn the_list_of_locks_says_what_it_lacks() {
        let reports = [
            json!({"name": "a", "sidecar": "up", "locks": {"isTruncated": true}}),
            json!({"name": "b", "sidecar": "down", "locks": null}),
            json!({"name": "c", "sidecar": null, "locks": null}),
        ];

        let locks = merge_locks(&reports);
        assert_eq!(locks["unknownReplicas"], json!(["b"]));
        assert_eq!(locks["isTruncated"], true);
        assert_eq!(merge_locks(&reports[1..])["isTruncated"], false);
    }
}
