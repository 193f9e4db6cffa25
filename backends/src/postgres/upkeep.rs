//! Background work: keeps the connections up, deletes expired rows, and records the policy's longest ttl at the server.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use pawl_lock::backend::EventHandler;
use tokio::time::timeout;
use tokio_postgres::types::Type;

use super::{Postgres, PostgresMode, advisory::show_holds, calls::Call};
use crate::sink::EventSubscription;

/// How often expired rows are deleted, and how many per table in one step.
const PURGE: Duration = Duration::from_mins(1);
const PURGE_MOST: i64 = 500;

/// The pause while there are more rows to delete.
const PAUSE: Duration = Duration::from_secs(1);

impl Postgres {
    /// Never returns. Safe to drop at any time.
    pub(super) async fn keep_up(&self, events: Arc<dyn EventHandler>) {
        let _subscription = EventSubscription::new(Arc::clone(&self.common.events), events);
        let shown = async {
            if self.common.config.mode == PostgresMode::Row {
                return;
            }
            loop {
                let connection = self.first().opened().await;
                tokio::select! {
                    () = show_holds(&connection) => {}
                    () = connection.discarded() => {}
                }
            }
        };
        let links = join_all(self.holds.iter().map(|holds| holds.link.maintain()));
        tokio::join!(links, shown, self.keep_purged());
    }

    async fn keep_purged(&self) {
        let mut pause = PURGE.mul_f64(rand::random::<f64>());
        loop {
            let _raised = timeout(pause, self.max_ttl_raised.notified()).await;
            let now = self.common.now();
            self.common.repeated.lock().retain(|_, until| now < *until);
            self.common.held.forget_ended(now);
            let purged = self.first().call(|connection| async move {
                // Recorded each time, because the server drops values that are older than yesterday.
                connection.finish(connection.allow_ttl()).await?;
                connection
                    .call::<i64>(Call::Purge, &[(&PURGE_MOST, Type::INT8)])
                    .await
            });
            let purged = timeout(PURGE, purged).await;
            let has_more = matches!(purged, Ok(Ok(deleted)) if deleted.response >= PURGE_MOST);
            pause = if has_more { PAUSE } else { PURGE };
        }
    }
}
