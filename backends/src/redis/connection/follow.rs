//! Moves connections to the new primary after a failover.

use std::{sync::Arc, time::Duration};

use tokio::{sync::Notify, time::timeout};

use super::{Link, Sentinels};

/// How often the primary is asked for although no failover was announced: the subscribed Sentinel may be cut off.
const ASK_EVERY: Duration = Duration::from_secs(30);

impl Sentinels {
    /// Watches for failovers, and has `links` leave the old primary. Ends only when it is dropped, which is safe at any time.
    pub async fn follow(&self, links: &[&Link]) {
        let announced = Arc::new(Notify::new());
        let look = async {
            loop {
                // Either way it is time to ask.
                drop(timeout(ASK_EVERY, announced.notified()).await);
                if let Ok(address) = self.primary().await {
                    let (primary, open) = (
                        address.name(),
                        links.iter().filter_map(|link| link.current()),
                    );
                    for old in open.filter(|open| open.server_name != primary) {
                        tracing::info!(from = %old.server_name, to = %primary, "the Sentinels name another primary");
                        old.discard();
                    }
                }
            }
        };
        futures::join!(look, self.subscribe(&announced));
    }
}
