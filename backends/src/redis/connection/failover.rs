//! Moves connections to the new primary after a failover.

use std::{sync::Arc, time::Duration};

use tokio::{sync::Notify, time::timeout};

use super::{RedisConnectionManager, SentinelClient};
use crate::{connection::backoff, redis::errors::RedisBackendError};

/// How often the primary is looked up even if no failover was announced, because the ACL may forbid
/// the subscription.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(30);
/// The first delay after a look-up whose result may still change. It doubles up to
/// [`LOOKUP_INTERVAL`], because a Sentinel may stay down for long.
const INITIAL_RECHECK_DELAY: Duration = Duration::from_millis(100);

impl SentinelClient {
    /// Watches for failovers, and discards the connections of `managers` that lead to a former
    /// primary. Never returns. Cancel safe.
    pub async fn follow_failovers(&self, managers: &[&RedisConnectionManager]) {
        let announced = Arc::new(Notify::new());
        let watch_primary = async {
            let mut delay = LOOKUP_INTERVAL;
            let mut retries = 0;
            let mut follows_announcement = false;
            loop {
                if timeout(delay, announced.notified()).await.is_ok() {
                    retries = 0;
                    follows_announcement = true;
                }

                // After an announcement, the whole backoff runs even if all responses agree. An
                // address that several Sentinels share may have led to one that lags.
                let recheck_delay = INITIAL_RECHECK_DELAY * 2_u32.saturating_pow(retries);
                follows_announcement &= recheck_delay < LOOKUP_INTERVAL;

                let agreement = self.leave_former_primary(managers).await;
                let is_settled = agreement.map(|all_agree| all_agree && !follows_announcement);
                delay = match &is_settled {
                    Ok(true) => LOOKUP_INTERVAL,
                    Ok(false) => recheck_delay.min(LOOKUP_INTERVAL),
                    Err(error) => backoff::delay_after_failure(retries, error.category),
                };
                retries = match is_settled {
                    Ok(true) => 0,
                    _ => retries.saturating_add(1),
                };
            }
        };

        futures::join!(watch_primary, self.subscribe(&announced));
    }

    /// Looks up the primary, and discards the connections to any other server. Returns whether all
    /// Sentinels and all connections agreed on it.
    async fn leave_former_primary(
        &self,
        managers: &[&RedisConnectionManager],
    ) -> Result<bool, RedisBackendError> {
        // Even a look-up that finds no primary may show that the last one has been replaced.
        let found = self.find_primary_in_background().await;

        // A silent connection would be put back into use if its server responds again.
        let connections = managers
            .iter()
            .filter_map(|manager| manager.current().or_else(|| manager.silent()));
        for old in connections {
            if self.is_primary(&old.server_name, &old.server_info().run_id) {
                continue;
            }
            tracing::info!(
                from = %old.server_name,
                to = found.as_ref().ok().map(|found| found.address.name()),
                "the Sentinels report a new primary"
            );
            old.discard();
        }

        // A dial that is in progress may have looked up the primary before the failover.
        let are_connected = managers.iter().all(|manager| manager.current().is_some());
        Ok(found?.is_unanimous && are_connected)
    }
}
