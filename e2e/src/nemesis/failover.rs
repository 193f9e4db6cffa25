//! Injects faults into replicated Redis deployments, where a replica takes over from its primary.

use std::time::Duration;

use tokio::{task::block_in_place, time::sleep};

use super::{
    harness::{BackendServers, NemesisHarness, PolicyEdit},
    plan::Fault,
};
use crate::server::{redis::RedisServer, replication::ReplicationPair};

/// The number of primaries in the Redis Cluster.
const SHARDS: usize = 3;
/// Matches the Redis keys of the locks whose names start with the number of a round. Each flood
/// leaves hundreds of others, whose moves would split the slot map into thousands of ranges.
const ROUND_KEYS: &str = "*|[0-9]*";

impl NemesisHarness {
    /// Injects `fault` if it is a server fault and the servers have replicas. Otherwise does
    /// nothing and returns `false`. `shard` selects the primary.
    pub(super) async fn try_inject_failover(&self, fault: Fault, shard: usize) -> bool {
        let ttl = self.backend.ttl();
        let fail_over =
            || block_in_place(|| self.servers.fail_over(fault, shard, ttl.mul_f32(1.25)));

        match fault {
            _ if self.servers.pairs().is_empty() => return false,
            Fault::PauseServer
            | Fault::RestartServer
            | Fault::CrashServer
            | Fault::IsolateServer
            | Fault::MoveSlots => fail_over(),
            Fault::LoseWrites => {
                let without_replica_wait = PolicyEdit {
                    skips_replica_wait: true,
                    ..PolicyEdit::default()
                };
                self.edit_policies(without_replica_wait, Duration::ZERO)
                    .await;
                // Let the leases that were granted under the previous policy expire first.
                sleep(ttl).await;

                fail_over();
                self.edit_policies(PolicyEdit::default(), Duration::ZERO)
                    .await;
            }
            _ => return false,
        }
        true
    }

    /// Restarts a primary of the Cluster at a new address. `shard` selects it.
    pub(super) async fn move_primary(&mut self, shard: usize) {
        let BackendServers::Cluster(servers) = &self.servers else {
            return;
        };

        // The policies list IP addresses, so the last shard stays where new sidecars can find it.
        let pair = servers.pair(shard % (SHARDS - 1));
        let (primary, _) = block_in_place(|| pair.wait_until_synced());
        let host = servers.unused_host();

        primary.kill();
        let index = servers
            .ports()
            .into_iter()
            .position(|port| port == primary.port());
        let index = index.expect("the primary is a node of the Cluster");
        for pod in &mut self.pods {
            pod.proxies[index].move_to(host).await;
        }

        block_in_place(|| {
            servers.move_node(primary, host);
            pair.wait_until_synced();
            servers.wait_until_up();
        });
    }
}

impl BackendServers {
    /// Returns each primary with its replica, or nothing if the servers are not replicated.
    fn pairs(&self) -> Vec<ReplicationPair<'_>> {
        match self {
            Self::Sentinel(servers) => vec![servers.pair()],
            Self::Cluster(servers) => (0..SHARDS).map(|shard| servers.pair(shard)).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns the Redis servers that currently accept writes.
    pub(super) fn primaries(&self) -> Vec<&RedisServer> {
        match self {
            Self::Redis(nodes) => nodes.iter().collect(),
            _ => self
                .pairs()
                .into_iter()
                .map(ReplicationPair::primary)
                .collect(),
        }
    }

    /// Injects a fault into one primary, or into all of them for a restart or a loss of writes.
    /// Then waits until every primary has a replica that has caught up, and accepts the commands of
    /// the next fault.
    fn fail_over(&self, fault: Fault, shard: usize, duration: Duration) {
        let pairs = self.pairs();
        let pair = pairs[shard % pairs.len()];

        match (fault, self) {
            (Fault::PauseServer, _) => pair.pause_primary(duration),
            (Fault::CrashServer, _) => pair.crash_primary(),
            // An election takes about a ttl, so the lost leases would expire without a pause.
            (Fault::LoseWrites, Self::Cluster(servers)) => {
                for pair in &pairs {
                    pair.take_over_losing_writes(duration);
                    servers.wait_until_up();
                }
            }
            (Fault::LoseWrites, _) => pair.fail_over_losing_writes(duration),
            (Fault::RestartServer, _) => pairs.iter().copied().for_each(ReplicationPair::restart),
            (Fault::IsolateServer, Self::Sentinel(servers)) => servers.isolate_primary(duration),
            (Fault::MoveSlots, Self::Cluster(servers)) => {
                servers.migrate_used_slots(ROUND_KEYS, shard, (shard + 1) % SHARDS);
            }
            _ => {}
        }

        for pair in pairs {
            pair.wait_until_synced();
        }
        if let Self::Cluster(servers) = self {
            servers.wait_until_up();
        }
    }
}
