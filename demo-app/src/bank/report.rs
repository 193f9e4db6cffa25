//! Each replica's report for the live page, which covers the replica's state and its sidecar's
//! locks.
//!
//! The browser cannot call a sidecar directly, because sidecars reject requests that have an
//! `Origin` header. Instead, each replica queries its own sidecar and writes the result to the
//! store, where every other replica can read it. This way, replicas do not need to know each
//! other's addresses.

use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{Bank, timeline};
use crate::clock;

/// How often a replica writes its report.
const REPORT_INTERVAL: Duration = Duration::from_millis(700);
/// The pause between two checks of the sidecar's backend. Unlike a report, a check costs that
/// server some work.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// A replica whose last report is older than this is not displayed.
pub(super) const MAX_REPORT_AGE_MS: i64 = 4000;
/// The maximum number of accounts, and of locks per replica, that the page displays.
pub(super) const MAX_DISPLAYED: usize = 24;

/// Publishes this replica's report and extends the timeline periodically until `stop` is cancelled,
/// and then deletes the report.
pub(super) async fn publish_loop(bank: &Bank, stop: &CancellationToken) {
    while !stop.is_cancelled() {
        if let Err(error) = bank
            .store
            .monitoring
            .publish_report(&bank.replica, &build_report(bank).await)
            .await
        {
            tracing::warn!(%error, "failed to write the replica's report");
        }

        // The sample follows the pause, so that the other replicas have reported since the start.
        stop.run_until_cancelled(tokio::time::sleep(REPORT_INTERVAL))
            .await;
        if let Err(error) = timeline::record_sample(bank).await {
            tracing::warn!(%error, "failed to record a sample for the timeline");
        }
    }

    if let Err(error) = bank.store.monitoring.delete_report(&bank.replica).await {
        tracing::warn!(%error, "failed to delete the replica's report; it remains until it expires");
    }
}

/// Keeps checking whether the sidecar grants locks. A check can take seconds, so the reports do not
/// wait for it. This function is cancel safe.
pub(super) async fn check_backend_loop(bank: &Bank) {
    let Some(locks) = &bank.locks else { return };
    loop {
        let obstacle = locks.inspector.find_obstacle().await;
        *bank.lock_obstacle.lock() = obstacle;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Builds this replica's report.
pub(super) async fn build_report(bank: &Bank) -> Value {
    let (sidecar, locks) = match &bank.locks {
        None => (Value::Null, Value::Null),
        Some(locks) => {
            let listed = tokio::time::timeout(REPORT_INTERVAL, locks.inspector.list_locks());
            match listed.await {
                Ok(Some(locks)) => ("up".into(), summarize_locks(&locks)),
                Ok(None) | Err(_) => ("down".into(), Value::Null),
            }
        }
    };

    json!({
        "name": bank.replica,
        "url": bank.url,
        "pid": std::process::id(),
        "mode": bank.mode.name(),
        "fencing": bank.fencing,
        "sidecar": sidecar,
        "lockObstacle": *bank.lock_obstacle.lock(),
        "locks": locks,
        "delayed": bank.delayed.load(Ordering::Relaxed),
        "deductions": *bank.deductions.lock(),
        "seenAtMs": clock::wall_ms(),
    })
}

/// Extracts the fields that the page displays from a sidecar's list of locks. Lease ids are never
/// included.
fn summarize_locks(locks: &Value) -> Value {
    let leases = locks["leases"].as_array().map_or(&[][..], Vec::as_slice);
    let displayed = leases.iter().take(MAX_DISPLAYED).map(|lease| {
        json!({
            "key": lease["key"],
            "owner": lease["owner"],
            "state": lease["state"],
            "fencingToken": lease["fencingToken"],
            "expiresInMs": lease["expiresInMs"],
        })
    });
    json!({
        "source": locks["source"],
        "backend": locks["backend"],
        "leases": displayed.collect::<Vec<_>>(),
        "isTruncated": leases.len() > MAX_DISPLAYED,
        "waiters": number_or_length(&locks["waiters"]),
    })
}

/// Returns a number as it is, or the length of an array. Anything else counts as zero.
fn number_or_length(value: &Value) -> u64 {
    let length = value
        .as_array()
        .and_then(|list| u64::try_from(list.len()).ok());
    value.as_u64().or(length).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_id_never_reaches_the_page() {
        let locks = json!({
            "leases": [{"leaseId": "secret", "key": "account/ann", "owner": "bank-1", "state": "held",
                        "fencingToken": 7,
                        "expiresInMs": 900}],
            "waiters": [{"key": "account/ann"}, {"key": "account/ann"}],
        });

        let summary = summarize_locks(&locks);
        assert!(!summary.to_string().contains("secret"));
        assert_eq!(summary["leases"][0]["key"], "account/ann");
        assert_eq!(summary["waiters"], 2);

        assert_eq!(summarize_locks(&json!({"waiters": 3}))["waiters"], 3);
    }
}
