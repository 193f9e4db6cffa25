//! Mode Advisory: the session takes an advisory lock for each hold, so that administrators see it in `pg_locks`.
//!
//! It does so in the background, so no answer depends on it. Only this task takes such locks, so it knows which ones the session has.

use std::{collections::HashMap, convert::Infallible, time::Duration};

use pawl_lock::{BackendError, lease::LockMode};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{calls::Call, connection::Connection, key::stored};

/// How long a hold lasts before it is shown. Shorter ones cost no statement.
const DELAY: Duration = Duration::from_millis(5);
/// How often expired holds are looked for, and a lock is tried again that another session has.
const AGAIN: Duration = Duration::from_secs(1);

/// Shows the holds, up to the session's share of the server's lock table: a full table would fail the statements of others. Never returns.
pub(super) async fn show_holds(connection: &Connection) {
    loop {
        // Advisory locks are not rolled back, so any part of a statement that failed or was cancelled may have had its effect.
        if connection
            .query("SELECT pg_advisory_unlock_all()")
            .await
            .is_ok()
        {
            let Err(error) = follow_holds(connection).await;
            tracing::debug!(%error, "the holds cannot be shown in pg_locks");
        }
        sleep(AGAIN).await;
    }
}

async fn follow_holds(connection: &Connection) -> Result<Infallible, BackendError> {
    let (common, mut shown) = (&connection.common, HashMap::new());
    loop {
        sleep(DELAY).await;
        let now = common.now();
        let times = (now.saturating_sub(DELAY), now);
        let changes = common.held.to_show(&shown, connection.max_locks, times);
        if !changes.is_empty() {
            let requests = changes.iter().map(|(_, (key, mode), is_shown)| {
                json!({"key": stored(key), "shared": *mode == LockMode::Shared, "shown": is_shown})
            });
            let requests: Value = requests.collect();
            let done: Vec<bool> = connection.for_all(Call::Show, &requests, &[]).await?;
            for ((id, hold, is_shown), is_done) in changes.into_iter().zip(done) {
                shown.remove(&id);
                shown.extend((is_shown && is_done).then_some((id, hold)));
            }
        }
        let _changed = timeout(AGAIN, common.held.changed.notified()).await;
    }
}
