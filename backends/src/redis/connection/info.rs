//! Parses the response to `INFO`.

use std::time::Duration;

use super::ServerKind;

/// The server properties that `INFO` reports.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ServerInfo {
    /// The major and minor Redis version, or `(0, 0)` if unknown. Valkey reports 7.2 here, and its
    /// own version in another field.
    pub version: (u32, u32),
    /// The eviction policy (`maxmemory-policy`), or `None` if the server does not report it.
    pub eviction_policy: Option<String>,
    /// The memory limit in bytes (`maxmemory`), or `None` if the server does not report it. With 0,
    /// there is no limit.
    pub max_memory: Option<u64>,
    /// The memory in bytes that counts towards that limit.
    pub counted_memory: u64,
    /// Whether the server is a replica, and so accepts no writes.
    pub is_replica: bool,
    /// The number of connected replicas, or `None` if the server does not report it.
    pub replicas: Option<u32>,
    /// The number of replicas that are up to date, if the server refuses writes while they are too
    /// few (`min-replicas-to-write`). It does not report how many it needs.
    pub good_replicas: Option<u32>,
    /// How long the server has been running, in whole seconds. Zero if it does not report that.
    pub uptime: Duration,
    /// The kind of server, or [`ServerKind::Standalone`] if it does not report one.
    pub kind: ServerKind,
    /// Whether the server is still loading its data.
    pub is_loading: bool,
    /// The random id of the server's process. Empty if it does not report one.
    pub run_id: String,
}

impl ServerInfo {
    /// Parses the response to `INFO`, ignoring unknown lines.
    pub fn parse(info: &str) -> Self {
        let mut server = Self::default();
        let (mut used_memory, mut uncounted_memory) = (0_u64, 0);
        for line in info.lines() {
            let Some((name, value)) = line.trim_end().split_once(':') else {
                continue;
            };

            match name {
                "redis_version" => server.version = parse_version(value),
                "maxmemory_policy" => server.eviction_policy = Some(value.to_owned()),
                "maxmemory" => server.max_memory = value.parse().ok(),
                "used_memory" => used_memory = value.parse().unwrap_or(0),
                "mem_not_counted_for_evict" => uncounted_memory = value.parse().unwrap_or(0),
                "role" => server.is_replica = value == "slave",
                "redis_mode" | "server_mode" => server.kind = parse_kind(value),
                "connected_slaves" => server.replicas = value.parse().ok(),
                // This line is only present if `min-replicas-to-write` is not 0.
                "min_slaves_good_slaves" => server.good_replicas = value.parse().ok(),
                "uptime_in_seconds" => {
                    server.uptime = Duration::from_secs(value.parse().unwrap_or(0));
                }
                "run_id" => value.clone_into(&mut server.run_id),
                "loading" => server.is_loading = value != "0",
                _ => {}
            }
        }

        server.counted_memory = used_memory.saturating_sub(uncounted_memory);
        server
    }
}

fn parse_kind(mode: &str) -> ServerKind {
    match mode {
        "cluster" => ServerKind::ClusterNode,
        "sentinel" => ServerKind::Sentinel,
        _ => ServerKind::Standalone,
    }
}

fn parse_version(text: &str) -> (u32, u32) {
    let mut parts = text.split('.').map(|part| part.parse().unwrap_or(0));
    (parts.next().unwrap_or(0), parts.next().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const INFO: &str = "# Server\r\nredis_version:7.0.15\r\nuptime_in_seconds:77\r\n\r\n# Memory\r\n\
                        maxmemory_policy:noeviction\r\n# Replication\r\nrole:master\r\nconnected_slaves:2\r\n\
                        # Persistence\r\nloading:0\r\n";

    #[test]
    fn info_response_is_parsed() {
        let server = ServerInfo {
            version: (7, 0),
            eviction_policy: Some("noeviction".to_owned()),
            max_memory: None,
            counted_memory: 0,
            is_replica: false,
            kind: ServerKind::Standalone,
            replicas: Some(2),
            good_replicas: None,
            uptime: Duration::from_secs(77),
            is_loading: false,
            run_id: String::new(),
        };
        assert_eq!(ServerInfo::parse(INFO), server);

        assert_eq!(
            ServerInfo::parse("role:slave\nloading:1\nredis_version:x").version,
            (0, 0)
        );
        assert!(ServerInfo::parse("role:slave").is_replica);
        let memory = "used_memory:900\nused_memory_peak:999\nmem_not_counted_for_evict:200";
        assert_eq!(ServerInfo::parse(memory).counted_memory, 700);

        for (mode, kind) in [
            ("standalone", ServerKind::Standalone),
            ("cluster", ServerKind::ClusterNode),
            ("sentinel", ServerKind::Sentinel),
        ] {
            assert_eq!(ServerInfo::parse(&format!("redis_mode:{mode}")).kind, kind);
        }
    }
}
