//! Moves connections to the new primary after a failover.

use std::{sync::Arc, time::Duration};

use tokio::{sync::Notify, time::timeout};

use super::{Link, Sentinels};

/// How often the primary is looked up even if no failover was announced, because the subscribed
/// Sentinel may be partitioned from the others.
const ASK_EVERY: Duration = Duration::from_secs(30);

impl Sentinels {
    /// Watches for failovers, and discards the connections of `managers` that lead to a former
    /// primary. Never returns. Cancel safe.
    pub async fn follow(&self, links: &[&Link]) {
        let announced = Arc::new(Notify::new());
        let look = async {
            loop {
                // Look up the primary after an announcement or after the timeout.
                drop(timeout(ASK_EVERY, announced.notified()).await);

                if let Ok(address) = self.primary().await {
                    let primary = address.name();
                    let connections = links.iter().filter_map(|link| link.current());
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

        futures::join!(look, self.subscribe(&announced));
    }
}
