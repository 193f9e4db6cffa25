//! Background maintenance: keeps the connections open, purges expired rows, and records the
//! policy's maximum ttl at the server.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use pawl_lock::backend::EventHandler;
use tokio::time::timeout;
use tokio_postgres::types::Type;

use super::{Postgres, PostgresMode, advisory::show_holds, calls::Call};
use crate::sink::EventSubscription;

/// How often expired rows are deleted.
const PURGE: Duration = Duration::from_mins(1);
/// The maximum number of rows that one purge deletes from each table.
const PURGE_MOST: i64 = 500;

/// The shorter interval between purges while there are more rows to delete.
const PAUSE: Duration = Duration::from_secs(1);

impl Postgres {
    /// Runs all background tasks of the backend. Never returns, and is safe to cancel at any time.
    pub(super) async fn keep_up(&self, events: Arc<dyn EventHandler>) {
        let _subscription = EventSubscription::new(Arc::clone(&self.common.events), events);

        let mirror = async {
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

        let connections = join_all(self.holds.iter().map(|holds| holds.link.maintain()));
        tokio::join!(connections, mirror, self.keep_purged());
    }

    async fn keep_purged(&self) {
        // A random initial delay keeps sidecars that start together from purging together.
        let mut delay = PURGE.mul_f64(rand::random::<f64>());

        loop {
            let _raised = timeout(delay, self.max_ttl_raised.notified()).await;

            let now = self.common.now();
            self.common.repeated.lock().retain(|_, until| now < *until);
            self.common.held.forget_ended(now);

            let purged = self.first().call(|connection| async move {
                // Record the maximum ttl every time, because the server only remembers the values
                // from today and yesterday.
                connection.finish(connection.allow_ttl()).await?;
                connection
                    .call::<i64>(Call::Purge, &[(&PURGE_MOST, Type::INT8)])
                    .await
            });
            let purged = timeout(PURGE, purged).await;

            let has_more = matches!(purged, Ok(Ok(deleted)) if deleted.response >= PURGE_MOST);
            delay = if has_more { PAUSE } else { PURGE };
        }
    }
}
