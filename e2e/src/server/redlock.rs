//! Independent Redis servers, for Redlock.

use std::time::Duration;

use pawl_fixtures::wait::wait_for;
use serde_json::{Value, json};

use super::redis::RedisServer;

/// How long to wait for the servers' uptime to become long enough.
const UPTIME_TIMEOUT: Duration = Duration::from_secs(30);

/// A set of Redis servers without replication between them.
pub struct RedisNodes(Vec<RedisServer>);

impl RedisNodes {
    /// Starts `count` servers.
    ///
    /// Returns once all have been up for more than two seconds. Redlock ignores the votes of
    /// recently started servers, and this uptime is enough for ttls of a few hundred milliseconds.
    ///
    /// # Panics
    /// If a server fails to start.
    pub fn start(count: usize) -> Self {
        let nodes = Self((0..count).map(|_| RedisServer::start_new()).collect());
        nodes.wait_until_eligible();
        nodes
    }

    /// The plaintext URLs of the servers.
    pub fn urls(&self) -> Vec<String> {
        self.0.iter().map(RedisServer::url).collect()
    }

    /// The `spec.backend` of a policy that uses these servers.
    pub fn backend_of(nodes: &[RedisServer]) -> Value {
        Self::backend_at(nodes.iter().map(RedisServer::port))
    }

    /// The `spec.backend` of a policy that uses the servers or proxies at these loopback ports.
    pub fn backend_at(ports: impl IntoIterator<Item = u16>) -> Value {
        let node = |port| json!({ "url": format!("redis://127.0.0.1:{port}") });
        let nodes: Vec<_> = ports.into_iter().map(node).collect();
        json!({ "redlock": { "nodes": nodes } })
    }

    /// Kills all servers, restarts them without data, and waits until they are eligible to vote
    /// again.
    pub fn restart(&self) {
        for node in &self.0 {
            node.kill();
        }
        for node in &self.0 {
            node.restart();
        }
        self.wait_until_eligible();
    }

    /// Waits until all servers report an uptime of more than two seconds.
    ///
    /// # Panics
    /// If that takes more than 30 seconds.
    pub fn wait_until_eligible(&self) {
        wait_for("the uptime of the servers")
            .within(UPTIME_TIMEOUT)
            .every(Duration::from_millis(50))
            .block_until(|| self.0.iter().all(|node| uptime(node) > 2));
    }
}

impl std::ops::Deref for RedisNodes {
    type Target = [RedisServer];

    fn deref(&self) -> &[RedisServer] {
        &self.0
    }
}

/// The uptime that a server reports, in seconds.
///
/// # Panics
/// If the server cannot be reached.
pub fn uptime(node: &RedisServer) -> u64 {
    let info: String = node.run(&["INFO", "server"]);
    info.lines()
        .find_map(|line| line.strip_prefix("uptime_in_seconds:")?.trim().parse().ok())
        .unwrap_or(0)
}
