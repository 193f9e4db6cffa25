//! The history behind the live page's timeline: one sample of the totals and lock modes per second.
//!
//! The samples are kept in the store, and not in the browser or in a replica. Changing the lock
//! mode replaces every replica, and a page that is opened afterwards must still show the change.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};

use super::{Bank, mode::LockMode, report::MAX_REPORT_AGE_MS};
use crate::clock;
use crate::store::StoreError;

mod chart;

use chart::TimelineSample;

/// How long a sample is kept.
const MAX_SAMPLE_AGE_MS: i64 = 10 * 60 * 1000;
/// How long the last sample of a replica may delay its shutdown.
const LAST_SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Records a sample if this replica is the first by name, so that the cost does not grow with the
/// number of replicas. If that replica is killed, the next one takes over when its report expires.
pub(super) async fn record_sample(bank: &Bank) -> Result<(), StoreError> {
    let reports = bank.store.reports(MAX_REPORT_AGE_MS).await?;
    let is_first = reports
        .first()
        .is_some_and(|first| first["name"] == *bank.replica);
    if !is_first {
        return Ok(());
    }

    let (now, sample) = take_sample(bank, &reports).await?;
    bank.store.add_sample(now, &sample, MAX_SAMPLE_AGE_MS).await
}

/// Records a sample at shutdown. The losses of the last second would otherwise fall into the gap
/// that follows, or into the next mode's phase.
pub(super) async fn record_last_sample(bank: &Bank) {
    let record = async {
        let reports = bank.store.reports(MAX_REPORT_AGE_MS).await?;
        let (now, sample) = take_sample(bank, &reports).await?;
        bank.store.insert_sample(now, &sample).await
    };

    let result = tokio::time::timeout(LAST_SAMPLE_TIMEOUT, record).await;
    if let Err(error) = result.unwrap_or(Err(StoreError::Busy)) {
        tracing::warn!(%error, "failed to record the last sample for the timeline");
    }
}

/// Returns the current time, and a sample for it.
async fn take_sample(bank: &Bank, reports: &[Value]) -> Result<(i64, Value), StoreError> {
    let totals = bank.store.totals().await?;
    let now = clock::wall_ms();

    // A replica that is stalled or shutting down has no report, but may still write. The ledger
    // names its mode, so that its lost updates are not attributed to the other replicas' lock.
    let mut used = bank.store.modes_since_last_sample().await?;
    used.extend(reports.iter().map(|report| report["mode"].clone()));
    used.push(json!(bank.mode));
    let modes = LockMode::ALL.map(LockMode::name).into_iter();
    let modes: Vec<&str> = modes.filter(|mode| used.contains(&json!(mode))).collect();

    let backends: BTreeSet<&str> = reports
        .iter()
        .filter_map(|report| report["locks"]["backend"].as_str())
        .collect();

    let sample = json!({ "atMs": now, "modes": modes, "backends": backends, "totals": totals });
    Ok((now, sample))
}

/// Returns the samples, oldest first, and the phases and the losses that they show.
pub(super) async fn history(bank: &Bank) -> Result<Value, StoreError> {
    let mut stored = bank.store.samples().await?;
    let now = clock::wall_ms();
    stored.retain(|sample| sample["atMs"].as_i64() >= Some(now - MAX_SAMPLE_AGE_MS));
    stored.sort_by_key(|sample| sample["atMs"].as_i64());

    let parse = |sample| TimelineSample::deserialize(sample).ok();
    let samples: Vec<TimelineSample> = stored.iter().filter_map(parse).collect();

    Ok(json!({
        "samples": stored,
        "phases": chart::find_phases(&samples, now),
        "losses": chart::find_losses(&samples),
    }))
}
