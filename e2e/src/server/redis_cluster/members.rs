//! Moves slots, and adds, moves and removes nodes, while a Redis Cluster is in use.

use std::net::Ipv4Addr;

use pawl_fixtures::wait::wait_until;

use super::{DISCOVERY_NODE_TIMEOUT, RedisClusterSet, RedisServer, start_node};

impl RedisClusterSet {
    /// Starts migrating a slot between two shards. It stays half-migrated until
    /// [`Self::finish_migration`].
    pub fn start_migration(&self, slot: u16, from: usize, to: usize) {
        let source = self.current_primary(from);
        let target = self.current_primary(to);
        let slot = slot.to_string();

        let _: String = target.run(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &node_id(source)]);
        let _: String = source.run(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &node_id(target)]);
    }

    /// Migrates the slot's keys, and assigns the slot to the target shard.
    pub fn finish_migration(&self, slot: u16, from: usize, to: usize) {
        let source = self.current_primary(from);
        let target = self.current_primary(to);
        let slot = slot.to_string();
        let (host, port) = (target.host().to_string(), target.port().to_string());

        loop {
            let keys: Vec<String> = source.run(&["CLUSTER", "GETKEYSINSLOT", &slot, "100"]);
            if keys.is_empty() {
                break;
            }
            let mut migrate = vec!["MIGRATE", &host, &port, "", "0", "5000", "KEYS"];
            migrate.extend(keys.iter().map(String::as_str));
            let _: String = source.run(&migrate);
        }

        let target_id = node_id(target);
        let assign = ["CLUSTER", "SETSLOT", &slot, "NODE", &target_id];
        let others = (0..self.primaries.len()).filter(|node| *node != from && *node != to);
        let others = others.map(|node| self.current_primary(node));
        for node in [target].into_iter().chain(others) {
            let _: String = node.run(&assign);
        }

        // Update the source last, because it redirects clients until then. If it has no slots left,
        // it may already be a replica of the target, and reject the command.
        drop(source.try_run::<String>(&assign));
    }

    /// Migrates every slot of the shard `from` to the shard `to`, if it contains a key that matches
    /// the glob `pattern`.
    pub fn migrate_used_slots(&self, pattern: &str, from: usize, to: usize) {
        let source = self.current_primary(from);
        let names: Vec<String> = source.run(&["KEYS", pattern]);
        let mut slots: Vec<u16> = names
            .iter()
            .map(|name| source.run(&["CLUSTER", "KEYSLOT", name]))
            .collect();
        slots.sort_unstable();
        slots.dedup();

        for slot in slots {
            self.start_migration(slot, from, to);
            self.finish_migration(slot, from, to);
        }
    }

    /// Returns a loopback address that no node has had yet.
    pub fn unused_host(&self) -> Ipv4Addr {
        let highest = self.nodes().map(RedisServer::host).max();
        Ipv4Addr::from_bits(highest.unwrap_or(Ipv4Addr::LOCALHOST).to_bits() + 1)
    }

    /// Kills a node, restarts it at `host`, and waits until the others have learned that. The node
    /// itself goes on naming its first address.
    ///
    /// # Panics
    /// If the other nodes do not find it.
    pub fn move_node(&self, node: &RedisServer, host: Ipv4Addr) {
        node.kill();
        node.restart_at(host);

        let entry = format!(" {}@", node.address());
        wait_until("the other nodes know the new address", || {
            let mut others = self.nodes().filter(|other| other.port() != node.port());
            others.all(|other| other.run::<String>(&["CLUSTER", "NODES"]).contains(&entry))
        });
    }

    /// Adds a shard (a primary without slots, and its replica), and returns its index.
    ///
    /// # Panics
    /// If the other nodes do not accept them.
    pub fn add_shard(&mut self) -> usize {
        let index = self.primaries.len();
        self.set_node_timeout(DISCOVERY_NODE_TIMEOUT);

        let nodes = [(); 2].map(|()| start_node(&self.options));
        for (node, bus_port) in &nodes {
            let port = node.port().to_string();
            let bus_port = bus_port.to_string();
            let _: String =
                self.primaries[0].run(&["CLUSTER", "MEET", "127.0.0.1", &port, &bus_port]);
        }

        let [(primary, _), (replica, _)] = nodes;
        let replicate = ["CLUSTER", "REPLICATE", &node_id(&primary)];
        wait_until("the new replica knows its primary", || {
            replica.try_run::<String>(&replicate).is_ok()
        });
        self.primaries.push(primary);
        self.replicas.push(replica);
        self.pair(index).wait_until_synced();

        let ids: Vec<String> = self.nodes().map(node_id).collect();
        wait_until("all nodes know each other", || {
            self.nodes()
                .all(|node| ids.iter().all(|id| knows(node, id)))
        });

        self.wait_until_up();

        self.set_node_timeout(self.node_timeout);
        index
    }

    /// Migrates all slots of the shard `from` to the shard `to`, one by one, and removes `from`
    /// from the cluster.
    ///
    /// The last shard takes over the index `from`. The returned servers keep running until they are
    /// dropped.
    pub fn remove_shard(&mut self, from: usize, to: usize) -> [RedisServer; 2] {
        for slot in served_slots(self.current_primary(from)) {
            self.start_migration(slot, from, to);
            self.finish_migration(slot, from, to);
        }

        let removed = [
            self.primaries.swap_remove(from),
            self.replicas.swap_remove(from),
        ];
        for server in &removed {
            let removed_id = node_id(server);
            for node in self.nodes() {
                let _: String = node.run(&["CLUSTER", "FORGET", &removed_id]);
            }
        }

        removed
    }

    fn current_primary(&self, index: usize) -> &RedisServer {
        self.pair(index).primary()
    }
}

fn node_id(node: &RedisServer) -> String {
    node.run(&["CLUSTER", "MYID"])
}

/// Whether `node` has completed its handshake with the node `id`.
fn knows(node: &RedisServer, id: &str) -> bool {
    let nodes: String = node.run(&["CLUSTER", "NODES"]);
    nodes
        .lines()
        .any(|line| line.starts_with(id) && !line.contains("handshake"))
}

/// The slots that a node serves.
fn served_slots(node: &RedisServer) -> Vec<u16> {
    let nodes: String = node.run(&["CLUSTER", "NODES"]);
    let own_line = nodes.lines().find(|line| line.contains("myself"));

    // The slot ranges start at the ninth field.
    let ranges = own_line
        .into_iter()
        .flat_map(|line| line.split(' ').skip(8));
    let slots = ranges.filter_map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some(first.parse::<u16>().ok()?..=last.parse().ok()?)
    });
    slots.flatten().collect()
}
