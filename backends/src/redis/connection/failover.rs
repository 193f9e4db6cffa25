//! Moves connections to the new primary after a failover.

use std::{sync::Arc, time::Duration};

use tokio::{sync::Notify, time::timeout};

use super::{RedisConnectionManager, SentinelClient};

/// How often the primary is looked up even if no failover was announced, because the subscribed
/// Sentinel may be partitioned from the others.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(30);

impl SentinelClient {
    /// Watches for failovers, and discards the connections of `managers` that lead to a former
    /// primary. Never returns. Cancel safe.
    pub async fn follow_failovers(&self, managers: &[&RedisConnectionManager]) {
        let announced = Arc::new(Notify::new());
        let watch_primary = async {
            loop {
                // Look up the primary after an announcement or after the timeout.
                drop(timeout(LOOKUP_INTERVAL, announced.notified()).await);

                if let Ok(address) = self.find_primary().await {
                    let primary = address.name();
                    let connections = managers.iter().filter_map(|manager| manager.current());
                    for old in connections.filter(|connection| connection.server_name != primary) {
                        tracing::info!(
                            from = %old.server_name,
                            to = %primary,
                            "the Sentinels report a new primary"
                        );
                        old.discard();
                    }
                }
            }
        };

        futures::join!(watch_primary, self.subscribe(&announced));
    }
}
