//! Mirrors holds as advisory locks in Advisory mode, so that administrators can see them in
//! `pg_locks`.
//!
//! Mirroring runs in the background, and no response depends on it. No other task takes advisory
//! locks on the session, so the mirroring task always knows which locks the session has.

use std::{collections::HashMap, convert::Infallible, time::Duration};

use pawl_lock::{BackendError, lease::LockMode};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{calls::SqlCall, connection::Connection, key::encode_key};

/// How long a hold must exist before it is mirrored. Shorter holds cost no extra statement.
const MIRROR_DELAY: Duration = Duration::from_millis(5);
/// How often to check for expired holds, and to retry advisory locks that another session has.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the session's advisory locks in sync with this sidecar's holds. Never returns.
///
/// It takes no more locks than the session's share of the server's lock table, because a full table
/// would make other clients' statements fail.
pub(super) async fn mirror_holds(connection: &Connection) {
    loop {
        // Start from a known state. Advisory locks are not rolled back, so a statement that failed
        // or was cancelled may have been partly applied.
        if connection
            .query("SELECT pg_advisory_unlock_all()")
            .await
            .is_ok()
        {
            let Err(error) = sync_advisory_locks(connection).await;
            tracing::debug!(%error, "failed to mirror holds in pg_locks");
        }

        sleep(RECHECK_INTERVAL).await;
    }
}

/// Takes and releases advisory locks as holds come and go, until a statement fails. The session
/// must have no advisory locks at the start.
async fn sync_advisory_locks(connection: &Connection) -> Result<Infallible, BackendError> {
    let context = &connection.context;
    let mut mirrored = HashMap::new();

    loop {
        sleep(MIRROR_DELAY).await;
        let now = context.now();
        let granted_before = now.saturating_sub(MIRROR_DELAY);
        let changes = context.own_holds.advisory_lock_changes(
            &mirrored,
            connection.max_locks,
            granted_before,
            now,
        );

        if !changes.is_empty() {
            let requests: Value = changes
                .iter()
                .map(|(_, (key, mode), should_lock)| {
                    json!({
                        "key": encode_key(key),
                        "shared": *mode == LockMode::Shared,
                        "shown": should_lock,
                    })
                })
                .collect();
            let results: Vec<bool> = connection
                .call_for_batch(SqlCall::MirrorHolds, &requests, &[])
                .await?;

            for ((id, lock, should_lock), succeeded) in changes.into_iter().zip(results) {
                mirrored.remove(&id);
                mirrored.extend((should_lock && succeeded).then_some((id, lock)));
            }
        }

        let _changed = timeout(RECHECK_INTERVAL, context.own_holds.changed.notified()).await;
    }
}
