//! Injects faults into replicated Redis deployments, where a replica takes over from its primary.

use std::time::Duration;

use tokio::{task::block_in_place, time::sleep};

use super::{
    bed::{Bed, Edit, Servers},
    plan::Fault,
};
use crate::server::{redis::RedisServer, replication::Pair};

/// The number of primaries in the Redis Cluster.
const SHARDS: usize = 3;

impl Bed {
    /// Injects `fault` if it is a server fault and the servers have replicas. Otherwise does
    /// nothing and returns `false`. `shard` selects the primary.
    pub(super) async fn replace_servers(&self, fault: Fault, number: usize) -> bool {
        let ttl = self.backend.ttl();
        let fail_over =
            || block_in_place(|| self.servers.fail_over(fault, number, ttl.mul_f32(1.25)));

        match fault {
            _ if self.servers.pairs().is_empty() => return false,
            Fault::PauseServer
            | Fault::RestartServer
            | Fault::CrashServer
            | Fault::IsolateServer
            | Fault::MoveSlots => fail_over(),
            Fault::LoseWrites => {
                let unconfirmed = Edit {
                    is_unconfirmed: true,
                    ..Edit::default()
                };
                self.edit(unconfirmed, Duration::ZERO).await;
                // Let the leases that were granted under the previous policy expire first.
                sleep(ttl).await;

                fail_over();
                self.edit(Edit::default(), Duration::ZERO).await;
            }
            _ => return false,
        }
        true
    }
}

impl Servers {
    /// Returns each primary with its replica, or nothing if the servers are not replicated.
    fn pairs(&self) -> Vec<Pair<'_>> {
        match self {
            Self::Sentinel(set) => vec![set.pair()],
            Self::Cluster(set) => (0..SHARDS).map(|number| set.pair(number)).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns the Redis servers that currently accept writes.
    pub(super) fn primaries(&self) -> Vec<&RedisServer> {
        match self {
            Self::Redis(nodes) => nodes.iter().collect(),
            _ => self.pairs().into_iter().map(Pair::primary).collect(),
        }
    }

    /// Injects a fault into one primary, or into all of them for a restart. Then waits until every
    /// primary has a replica that has caught up.
    fn fail_over(&self, fault: Fault, number: usize, time: Duration) {
        let pairs = self.pairs();
        let pair = pairs[number % pairs.len()];

        match (fault, self) {
            (Fault::PauseServer, _) => pair.pause_primary(time),
            (Fault::CrashServer, _) => pair.crash_primary(),
            (Fault::LoseWrites, _) => pair.lose_writes(time),
            (Fault::RestartServer, _) => pairs.iter().copied().for_each(Pair::restart),
            (Fault::IsolateServer, Self::Sentinel(set)) => set.isolate_primary(time),
            (Fault::MoveSlots, Self::Cluster(set)) => {
                set.move_used_slots(number, (number + 1) % SHARDS);
            }
            _ => {}
        }

        for pair in pairs {
            pair.settled();
        }
    }
}
