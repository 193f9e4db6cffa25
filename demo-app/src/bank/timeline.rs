//! The history behind the live page's timeline: one sample of the totals and lock modes per second.
//!
//! The samples are kept in the store, and not in the browser or in a replica. Changing the lock
//! mode replaces every replica, and a page that is opened afterwards must still show the change.
//!
//! The bars do not come from the samples, which can be late or missing. The store counts each loss
//! in the transaction that causes it.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};

use super::report::{MAX_REPORT_AGE_MS, build_report};
use super::{Bank, BankRole, mode::LockMode};
use crate::clock;
use crate::store::{AccountTotals, HISTORY_MS, StoreError, StoreSummary};

mod chart;

use chart::TimelineSample;

/// How long the first sample of a replica may delay its start, and the last one its shutdown.
const BOUNDARY_SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Records a sample if this replica is the first by name, so that the cost does not grow with the
/// number of replicas. If that replica is killed, the next one takes over when its report expires.
pub(super) async fn record_sample(bank: &Bank) -> Result<(), StoreError> {
    let store = &bank.store.monitoring;
    let reports = concurrent_reports(bank).await?;
    let is_first = reports
        .first()
        .is_some_and(|first| first["name"] == *bank.replica);
    if !is_first {
        return Ok(());
    }

    let (now, sample) = take_sample(bank, &reports, store.totals().await?).await?;
    store.add_sample(now, &sample, HISTORY_MS).await
}

/// Records a sample of the time before this replica's start. A replica that was killed has no last
/// sample, so its last losses would otherwise fall into this one's phase.
pub(super) async fn record_first_sample(bank: &Bank) {
    let store = &bank.store.monitoring;
    record_boundary(bank, async {
        let totals = store.totals().await?;
        let earlier_reports = store.reports(MAX_REPORT_AGE_MS).await?;
        let (now, sample) = take_sample(bank, &earlier_reports, totals).await?;
        if sample["modes"] != json!([]) {
            return Ok((now, sample));
        }

        // No other replica has run since the last sample.
        take_sample(bank, &[build_report(bank).await], totals).await
    })
    .await;
}

/// Records a sample at shutdown. The losses of the last second would otherwise fall into the gap
/// that follows, or into the next mode's phase.
pub(super) async fn record_last_sample(bank: &Bank) {
    record_boundary(bank, async {
        let reports = concurrent_reports(bank).await?;
        take_sample(bank, &reports, bank.store.monitoring.totals().await?).await
    })
    .await;
}

/// Stores a sample in addition to that of its second.
async fn record_boundary(
    bank: &Bank,
    sample: impl Future<Output = Result<(i64, Value), StoreError>>,
) {
    let record = async {
        let (now, sample) = sample.await?;
        bank.store.monitoring.insert_sample(now, &sample).await
    };

    let result = tokio::time::timeout(BOUNDARY_SAMPLE_TIMEOUT, record).await;
    if let Err(error) = result.unwrap_or(Err(StoreError::Busy)) {
        tracing::warn!(%error, "failed to record a sample for the timeline");
    }
}

/// Returns the reports of the replicas that have run beside this process, sorted by name, and then
/// its own mode. A report from before its start may be that of a replica that was killed.
async fn concurrent_reports(bank: &Bank) -> Result<Vec<Value>, StoreError> {
    let uptime_ms = i64::try_from(bank.started_at.elapsed().as_millis()).unwrap_or(i64::MAX);
    let max_age_ms = uptime_ms.min(MAX_REPORT_AGE_MS);

    let mut reports = bank.store.monitoring.reports(max_age_ms).await?;
    if matches!(bank.role, BankRole::Replica) {
        reports.push(json!({ "mode": bank.mode }));
    }
    Ok(reports)
}

/// Returns the current time, and a sample for it.
async fn take_sample(
    bank: &Bank,
    reports: &[Value],
    totals: AccountTotals,
) -> Result<(i64, Value), StoreError> {
    let now = clock::wall_ms();

    // A replica that is stalled or shutting down has no report, but may still write. The ledger
    // names its mode, so that its lost updates are not attributed to the other replicas' lock.
    let mut used = bank.store.monitoring.modes_since_last_sample().await?;
    used.extend(reports.iter().map(|report| report["mode"].clone()));
    let modes = LockMode::ALL.map(LockMode::name).into_iter();
    let modes: Vec<&str> = modes.filter(|mode| used.contains(&json!(mode))).collect();

    let backends: BTreeSet<&str> = reports
        .iter()
        .filter_map(|report| report["locks"]["backend"].as_str())
        .collect();

    let sample = json!({ "atMs": now, "modes": modes, "backends": backends, "totals": totals });
    Ok((now, sample))
}

/// Returns the samples, oldest first, their phases, and the bars of the losses in `summary`. The
/// bars and `earlierLostUpdates` add up to the summary's total.
pub(super) async fn history(bank: &Bank, summary: &StoreSummary) -> Result<Value, StoreError> {
    // A sample of this instant extends the bands and the lines to the newest bar.
    let reports = concurrent_reports(bank).await?;
    let (now, current) = take_sample(bank, &reports, summary.account_totals()).await?;
    let mut samples = bank.store.monitoring.samples().await?;
    if current["modes"] != json!([]) {
        samples.push(current);
    }
    samples.retain(|sample| sample["atMs"].as_i64() >= Some(now - HISTORY_MS));
    samples.sort_by_key(|sample| sample["atMs"].as_i64());

    let parse = |sample| TimelineSample::deserialize(sample).ok();
    let parsed: Vec<TimelineSample> = samples.iter().filter_map(parse).collect();
    let phases = chart::find_phases(&parsed, now);
    let bars = chart::find_bars(&summary.recent_losses, &phases);
    let drawn: f64 = bars.iter().map(|bar| bar.lost_updates).sum();

    Ok(json!({
        "samples": samples,
        "phases": phases,
        "losses": bars,
        "earlierLostUpdates": summary.total().lost_updates - drawn,
    }))
}
