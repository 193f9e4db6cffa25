//! Each replica's report for the page: its state, and the locks of its sidecar.
//!
//! The browser cannot call a sidecar, because sidecars refuse requests with an `Origin`. So each replica asks its own
//! sidecar and writes the answer into the store, where every other replica can read it. No replica needs the address of
//! another.

use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{Bank, api, problem::BankError};
use crate::clock;

/// How often a replica writes its report.
const EVERY: Duration = Duration::from_millis(700);
/// A replica without a report for this long is not shown.
const GONE_AFTER_MS: i64 = 4000;
/// Maximum number of accounts and locks on the page.
const SHOWN: usize = 24;

/// Writes this replica's reports until `stop`, and then deletes the last one.
pub(super) async fn keep_announcing(bank: &Bank, stop: &CancellationToken) {
    while !stop.is_cancelled() {
        if let Err(error) = bank.store.announce(&bank.replica, &own(bank).await).await {
            tracing::warn!(%error, "the replica's report was not written");
        }
        stop.run_until_cancelled(tokio::time::sleep(EVERY)).await;
    }
    if let Err(error) = bank.store.withdraw(&bank.replica).await {
        tracing::warn!(%error, "the replica's report was not deleted and remains until it expires");
    }
}

/// This replica's report.
pub(super) async fn own(bank: &Bank) -> Value {
    let (sidecar, locks) = match &bank.locks {
        None => (Value::Null, Value::Null),
        Some(locks) => match tokio::time::timeout(EVERY, locks.pawl.locks()).await {
            Ok(Ok(locks)) => ("up".into(), held(&locks)),
            Ok(Err(_)) | Err(_) => ("down".into(), Value::Null),
        },
    };
    json!({
        "name": bank.replica,
        "url": bank.url,
        "pid": std::process::id(),
        "mode": bank.mode.name(),
        "fencing": bank.fencing,
        "sidecar": sidecar,
        "locks": locks,
        "delayed": bank.delayed.load(Ordering::Relaxed),
        "deductions": *bank.deductions.lock(),
        "seenAtMs": clock::wall_ms(),
    })
}

/// The part of a sidecar's list that the page shows; never the id of a lease.
fn held(locks: &Value) -> Value {
    let leases = locks["leases"].as_array().map_or(&[][..], Vec::as_slice);
    let shown = leases.iter().take(SHOWN).map(|lease| {
        json!({
            "key": lease["key"], "owner": lease["owner"], "state": lease["state"],
            "fencingToken": lease["fencingToken"], "expiresInMs": lease["expiresInMs"],
        })
    });
    json!({ "leases": shown.collect::<Vec<_>>(), "waiters": count(&locks["waiters"]) })
}

/// A number, or the length of a list.
fn count(value: &Value) -> u64 {
    let length = value
        .as_array()
        .and_then(|list| u64::try_from(list.len()).ok());
    value.as_u64().or(length).unwrap_or(0)
}

/// The data of the page: all replicas, the newest accounts, and the sums.
pub(super) async fn overview(bank: &Bank) -> Result<Value, BankError> {
    let accounts = bank.store.newest_accounts(SHOWN).await?;
    let replicas = bank.store.reports(GONE_AFTER_MS).await?;
    Ok(json!({
        "replica": bank.replica,
        "nowMs": clock::wall_ms(),
        "replicas": replicas,
        "accounts": accounts.iter().map(api::view).collect::<Value>(),
        "totals": bank.store.totals().await?,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_id_never_reaches_the_page() {
        let locks = json!({
            "leases": [{"leaseId": "secret", "key": "account/ann", "owner": "bank-1", "state": "held",
                        "fencingToken": 7, "expiresInMs": 900}],
            "waiters": [{"key": "account/ann"}, {"key": "account/ann"}],
        });
        let shown = held(&locks);
        assert!(!shown.to_string().contains("secret"));
        assert_eq!(shown["leases"][0]["key"], "account/ann");
        assert_eq!(shown["waiters"], 2);
        assert_eq!(held(&json!({"waiters": 3}))["waiters"], 3);
    }
}
