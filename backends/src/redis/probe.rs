//! The findings that a health check reports about a Redis server.

use pawl_crds::conditions::reasons;
use pawl_lock::backend::Finding;

use super::{
    RedisConfig,
    connection::{Kind, ServerInfo},
};

/// The earliest plausible reading of a server's clock: 2020-01-01, in Unix milliseconds.
const PLAUSIBLE_MILLIS: u64 = 1_577_836_800_000;

/// Returns the findings about a server's eviction policy and replicas.
pub(super) fn findings(server: &ServerInfo, config: &RedisConfig) -> Vec<Finding> {
    eviction(server, config.allow_eviction)
        .into_iter()
        .chain(replicas(server, config))
        .collect()
}

/// Returns a finding if the server may evict locks when its memory is full.
pub(crate) fn eviction(server: &ServerInfo, is_allowed: bool) -> Option<Finding> {
    let message = match server.eviction.as_deref() {
        Some("noeviction") => return None,
        Some(policy) => format!(
            "the Redis server may evict locks when its memory is full (maxmemory-policy {policy}): set it to noeviction, or set \
             eviction: Allow in the policy"
        ),
        None => "the Redis server does not report its maxmemory-policy: allow the user INFO, or set eviction: Allow in the policy"
            .to_owned(),
    };

    Some(Finding {
        reason: "EvictionUnsafe",
        is_fatal: !is_allowed,
        message,
    })
}

/// Returns a finding if the server has too few replicas, or if writes do not wait for them.
fn replicas(server: &ServerInfo, config: &RedisConfig) -> Option<Finding> {
    let connected = server.replicas?;
    let required = config.wait_replicas;
    let expects_failover = config.sentinel.is_some() || server.kind == Kind::ClusterNode;

    let (reason, message) = if connected < required {
        let message = format!(
            "the Redis server has {connected} replicas and waitReplicas is {required}, so no lock is granted: add replicas or lower it"
        );
        (reasons::REPLICAS_UNCONFIRMED, message)
    } else if connected == 0 && expects_failover {
        let message = "a Redis primary has no replica, so no server replaces it when it fails, and its locks are lost with its data: \
                       add replicas";
        (reasons::SERVER_ALONE, message.to_owned())
    } else if connected > 0 && required == 0 && !server.needs_replicas {
        let message = format!(
            "the Redis server has {connected} replicas and grants do not wait for them, so a failover may lose a lock: set \
             waitReplicas to 1 or more, or min-replicas-to-write at the server"
        );
        (reasons::REPLICAS_UNCONFIRMED, message)
    } else {
        return None;
    };

    Some(Finding {
        reason,
        is_fatal: false,
        message,
    })
}

/// Returns a finding if the server's clock is implausibly far in the past.
pub(crate) fn clock_finding(clock_millis: u64) -> Option<Finding> {
    (clock_millis < PLAUSIBLE_MILLIS).then(|| Finding {
        reason: "ClockImplausible",
        is_fatal: false,
        message:
            "the clock of the Redis server is before the year 2020: set it; holds then end early once"
                .to_owned(),
    })
}

/// Returns the finding for a server on which hints cannot be published or received.
pub(crate) fn hints_forbidden() -> Finding {
    Finding {
        reason: "HintsForbidden",
        is_fatal: false,
        message: "waiters are not notified of a free key and poll for it: the Redis user needs &pawl:*, +publish and +subscribe, and \
                  the server or proxy needs RESP3 (HELLO)"
            .to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::{SentinelConfig, connection::CredentialsSource};

    const INFO: &str = "# Server\r\nredis_version:7.0.15\r\nuptime_in_seconds:77\r\n\r\n# Memory\r\n\
                        maxmemory_policy:noeviction\r\n# Replication\r\nrole:master\r\nconnected_slaves:2\r\n\
                        # Persistence\r\nloading:0\r\n";

    #[test]
    fn findings_follow_the_configuration() {
        let found = |info: &str, change: fn(&mut RedisConfig)| {
            let mut config = RedisConfig::new("redis://redis");
            change(&mut config);
            findings(&ServerInfo::parse(info), &config)
                .into_iter()
                .map(|finding| (finding.reason, finding.is_fatal))
                .collect::<Vec<_>>()
        };
        let alone = INFO.replace("connected_slaves:2", "connected_slaves:0");
        let evicting = alone.replace("noeviction", "allkeys-lru");

        assert_eq!(found(&alone, |_| {}), []);
        assert_eq!(found(&evicting, |_| {}), [("EvictionUnsafe", true)]);
        assert_eq!(
            found(&evicting, |config| config.allow_eviction = true),
            [("EvictionUnsafe", false)]
        );
        assert_eq!(found("role:master", |_| {}), [("EvictionUnsafe", true)]);

        assert_eq!(found(INFO, |_| {}), [("ReplicasUnconfirmed", false)]);
        assert_eq!(found(INFO, |config| config.wait_replicas = 2), []);
        assert_eq!(
            found(INFO, |config| config.wait_replicas = 3),
            [("ReplicasUnconfirmed", false)]
        );

        let bounded = format!("{INFO}min_slaves_good_slaves:2\r\n");
        assert_eq!(found(&bounded, |_| {}), []);
        assert_eq!(
            found(&bounded, |config| config.wait_replicas = 3),
            [("ReplicasUnconfirmed", false)]
        );
    }

    /// A standalone server needs no replica, but Sentinels and clusters exist to replace a primary.
    #[test]
    fn a_primary_that_no_server_can_replace_is_found() {
        let found_in = |info: &str, config: &RedisConfig| {
            let found = findings(&ServerInfo::parse(info), config);
            found.iter().map(|found| found.reason).collect::<Vec<_>>()
        };
        let standalone = RedisConfig::new("redis://redis");
        let behind_sentinels = RedisConfig {
            sentinel: Some(SentinelConfig {
                primary: "main".to_owned(),
                nodes: Vec::new(),
                database: 0,
                credentials: CredentialsSource::none(),
            }),
            ..standalone.clone()
        };
        let alone = INFO.replace("connected_slaves:2", "connected_slaves:0");
        let node = format!("redis_mode:cluster\r\n{alone}");

        assert_eq!(found_in(&alone, &standalone), [""; 0]);
        assert_eq!(found_in(&alone, &behind_sentinels), ["ServerAlone"]);
        assert_eq!(found_in(&node, &standalone), ["ServerAlone"]);

        let confirmed = RedisConfig {
            wait_replicas: 1,
            ..behind_sentinels
        };
        assert_eq!(found_in(&alone, &confirmed), ["ReplicasUnconfirmed"]);
    }

    #[test]
    fn an_old_clock_is_found() {
        assert!(clock_finding(0).is_some());
        assert!(clock_finding(PLAUSIBLE_MILLIS).is_none());
    }
}
