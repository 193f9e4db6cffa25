//! Waits until replicas have received a write.

use std::{sync::Arc, time::Duration};

use pawl_lock::{BackendError, backend::CallOutcome};
use tokio::time::Instant;

use super::connection::RedisConnection;

/// How many replicas must confirm a grant or renewal, and how long they may take.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplicaConfirmation {
    pub(super) replicas: u32,
    pub(super) timeout: Duration,
}

impl ReplicaConfirmation {
    /// Waits for the replicas, for the configured timeout but at most about a quarter of `ttl`.
    /// Returns whether enough of them have received all writes that have completed on the
    /// connection.
    pub(super) async fn wait_for_replicas(
        self,
        connection: &Arc<RedisConnection>,
        ttl: Duration,
    ) -> Result<bool, BackendError> {
        if self.replicas == 0 {
            return Ok(true);
        }

        let give_up_at = Instant::now() + self.timeout.min(ttl / 4);
        loop {
            let confirmed = connection.is_replicated(self.replicas).await;
            // The preceding write has taken effect, even if `WAIT` itself was not applied.
            let confirmed = confirmed.map_err(|error| error.with_outcome(CallOutcome::Unknown))?;
            if confirmed || Instant::now() >= give_up_at {
                return Ok(confirmed);
            }
        }
    }
}
