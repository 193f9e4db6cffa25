//! A Redis Cluster of three primaries, each with one replica.

use std::time::Duration;

use pawl_fixtures::wait::wait_until;
use redis::Value;
use serde_json::json;

use super::{
    free_port, loopback_addresses,
    redis::{RedisOptions, RedisServer},
    replication::ReplicationPair,
};

mod members;

const SLOT_COUNT: u16 = 16_384;

/// The node timeout while the nodes are still discovering each other. They gossip twice per
/// timeout, so a short one speeds that up.
const DISCOVERY_NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Three primaries, each with a third of the slots, and three replicas.
pub struct RedisClusterSet {
    options: RedisOptions,
    node_timeout: Duration,
    primaries: Vec<RedisServer>,
    replicas: Vec<RedisServer>,
}

impl RedisClusterSet {
    /// Starts a cluster. A primary that is unresponsive for `timeout` is replaced by its replica.
    ///
    /// # Panics
    /// If the nodes fail to start or to form a cluster.
    pub fn start(timeout: Duration) -> Self {
        Self::start_with(timeout, RedisOptions::default())
    }

    /// Like [`Self::start`], with `options` applied to every node.
    ///
    /// # Panics
    /// If the nodes fail to start or to form a cluster.
    pub fn start_with(timeout: Duration, options: RedisOptions) -> Self {
        let nodes: Vec<(RedisServer, u16)> = (0..6).map(|_| start_node(&options)).collect();

        // Split the slots among the first three nodes, and introduce every node to the first.
        let (first, _) = &nodes[0];
        let third = SLOT_COUNT / 3;
        for (index, (node, bus_port)) in (0..).zip(&nodes) {
            let _: String = node.run(&["CLUSTER", "SET-CONFIG-EPOCH", &(index + 1).to_string()]);
            if index < 3 {
                let end = if index == 2 {
                    SLOT_COUNT
                } else {
                    third * (index + 1)
                };
                let from = (third * index).to_string();
                let to = (end - 1).to_string();
                let _: String = node.run(&["CLUSTER", "ADDSLOTSRANGE", &from, &to]);
            }
            let port = node.port().to_string();
            let _: String =
                first.run(&["CLUSTER", "MEET", "127.0.0.1", &port, &bus_port.to_string()]);
        }

        // The other three nodes become replicas.
        let mut primaries: Vec<RedisServer> = nodes.into_iter().map(|(node, _)| node).collect();
        let replicas = primaries.split_off(3);
        for (replica, primary) in replicas.iter().zip(&primaries) {
            let id: String = primary.run(&["CLUSTER", "MYID"]);
            wait_until("a replica knows its primary", || {
                replica
                    .try_run::<String>(&["CLUSTER", "REPLICATE", &id])
                    .is_ok()
            });
        }

        let set = Self {
            options,
            node_timeout: timeout,
            primaries,
            replicas,
        };
        // `CLUSTER SLOTS` must list three ranges of four fields each: the first slot, the last
        // slot, the primary and the replica.
        wait_until("all nodes agree on the slots", || {
            set.nodes().all(|node| {
                is_up(node)
                    && matches!(node.run(&["CLUSTER", "SLOTS"]), Value::Array(ranges)
                        if ranges.len() == 3 && ranges.iter().all(|range|
                            matches!(range, Value::Array(range) if range.len() == 4)))
            })
        });
        wait_until("the replicas are connected", || {
            set.replicas.iter().all(|replica| {
                replica
                    .run::<String>(&["INFO", "replication"])
                    .contains("master_link_status:up")
            })
        });

        set.set_node_timeout(timeout);
        set
    }

    fn nodes(&self) -> impl Iterator<Item = &RedisServer> {
        self.primaries.iter().chain(&self.replicas)
    }

    /// Waits until no node replies with `CLUSTERDOWN`. A node does that for a few seconds after it
    /// has started, and until it has learned of a failover.
    ///
    /// # Panics
    /// If that takes too long.
    pub fn wait_until_up(&self) {
        wait_until("all nodes serve clients", || self.nodes().all(is_up));
    }

    /// Sets `cluster-node-timeout` on every node, and persists it across restarts.
    fn set_node_timeout(&self, timeout: Duration) {
        let timeout = timeout.as_millis().to_string();
        for node in self.nodes() {
            let _: String = node.run(&["CONFIG", "SET", "cluster-node-timeout", &timeout]);
            let _: String = node.run(&["CONFIG", "REWRITE"]);
        }
    }

    /// The `host:port` addresses of the initial primaries.
    pub fn addresses(&self) -> Vec<String> {
        self.primaries.iter().map(RedisServer::address).collect()
    }

    /// The `spec.backend` of a policy that uses the nodes or proxies at these loopback ports.
    pub fn backend_at(ports: impl IntoIterator<Item = u16>) -> serde_json::Value {
        json!({ "redis": { "cluster": { "nodes": loopback_addresses(ports) } } })
    }

    /// The servers that started as primaries.
    pub fn primaries(&self) -> &[RedisServer] {
        &self.primaries
    }

    /// The servers that started as replicas, in the same order as their primaries.
    pub fn replicas(&self) -> &[RedisServer] {
        &self.replicas
    }

    /// The ports of all nodes.
    pub fn ports(&self) -> Vec<u16> {
        self.nodes().map(RedisServer::port).collect()
    }

    /// The two servers of the shard at `index`, regardless of their current roles.
    pub fn pair(&self, index: usize) -> ReplicationPair<'_> {
        ReplicationPair([&self.primaries[index], &self.replicas[index]])
    }

    /// Returns the index of the shard that serves `key`, and the key's slot.
    ///
    /// # Panics
    /// If no node serves the slot.
    pub fn locate_key(&self, key: &str) -> (usize, u16) {
        let slot: u16 = self.primaries[0].run(&["CLUSTER", "KEYSLOT", key]);

        // Replicas, and primaries that do not own the slot, reply with MOVED.
        let serves_key = |node: &RedisServer| node.try_run::<i64>(&["EXISTS", key]).is_ok();
        let owner =
            (0..self.primaries.len()).find(|index| self.pair(*index).0.into_iter().any(serves_key));
        (owner.expect("a node has the slot"), slot)
    }
}

fn is_up(node: &RedisServer) -> bool {
    let info: String = node.run(&["CLUSTER", "INFO"]);
    info.contains("cluster_state:ok")
}

/// Starts a node without slots, and returns it with its cluster bus port.
fn start_node(options: &RedisOptions) -> (RedisServer, u16) {
    let bus_port = free_port();
    let mut options = options.clone();
    options.directives.extend([
        "cluster-enabled yes".to_owned(),
        format!("cluster-port {bus_port}"),
        format!(
            "cluster-node-timeout {}",
            DISCOVERY_NODE_TIMEOUT.as_millis()
        ),
        // A replica can only be promoted after it has received data, and a ping is enough.
        "repl-ping-replica-period 1".to_owned(),
        // Protected mode refuses a node at any other loopback address than 127.0.0.1.
        "protected-mode no".to_owned(),
    ]);
    (RedisServer::start(options), bus_port)
}
