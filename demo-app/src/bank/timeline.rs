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

use super::{Bank, BankRole, mode::LockMode, report::MAX_REPORT_AGE_MS};
use crate::clock;
use crate::store::{AccountTotals, HISTORY_MS, StoreError, StoreSummary};

mod chart;

use chart::TimelineSample;

/// How long the last sample of a replica may delay its shutdown.
const LAST_SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Records a sample if this replica is the first by name, so that the cost does not grow with the
/// number of replicas. If that replica is killed, the next one takes over when its report expires.
pub(super) async fn record_sample(bank: &Bank) -> Result<(), StoreError> {
    let store = &bank.store.monitoring;
    let reports = store.reports(MAX_REPORT_AGE_MS).await?;
    let is_first = reports
        .first()
        .is_some_and(|first| first["name"] == *bank.replica);
    if !is_first {
        return Ok(());
    }

    let (now, sample) = take_sample(bank, &reports, store.totals().await?).await?;
    store.add_sample(now, &sample, HISTORY_MS).await
}

/// Records a sample at shutdown. The losses of the last second would otherwise fall into the gap
/// that follows, or into the next mode's phase.
pub(super) async fn record_last_sample(bank: &Bank) {
    let store = &bank.store.monitoring;
    let record = async {
        let reports = store.reports(MAX_REPORT_AGE_MS).await?;
        let (now, sample) = take_sample(bank, &reports, store.totals().await?).await?;
        store.insert_sample(now, &sample).await
    };

    let result = tokio::time::timeout(LAST_SAMPLE_TIMEOUT, record).await;
    if let Err(error) = result.unwrap_or(Err(StoreError::Busy)) {
        tracing::warn!(%error, "failed to record the last sample for the timeline");
    }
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
    if matches!(bank.role, BankRole::Replica) {
        used.push(json!(bank.mode));
    }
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
pub(super) async fn history(
    bank: &Bank,
    summary: &StoreSummary,
    reports: &[Value],
) -> Result<Value, StoreError> {
    // A sample of this instant extends the bands and the lines to the newest bar.
    let (now, current) = take_sample(bank, reports, summary.account_totals()).await?;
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
