//! The findings that a health check reports about a Redis server.

use std::error::Error as _;

use pawl_lock::backend::{Finding, status_reasons};
use redis::RedisError;

use super::{
    RedisConfig,
    connection::{RedisConnection, ServerInfo, ServerKind},
};

/// The earliest plausible reading of a server's clock: 2020-01-01, in Unix milliseconds.
const MIN_PLAUSIBLE_CLOCK_MILLIS: u64 = 1_577_836_800_000;

/// Returns the findings about a server's eviction policy and replicas.
pub(super) fn server_findings(server: &ServerInfo, config: &RedisConfig) -> Vec<Finding> {
    eviction_finding(server, config.allow_eviction)
        .into_iter()
        .chain(replica_finding(server, config))
        .collect()
}

/// Returns the problem and its remedy at the server, if the server may evict locks.
pub(crate) fn eviction_risk(server: &ServerInfo) -> Option<String> {
    if server.max_memory == Some(0) {
        return None;
    }

    match server.eviction_policy.as_deref() {
        Some("noeviction") => None,
        Some(policy) => Some(format!(
            "may evict locks when its memory is full (maxmemory-policy {policy}): set it to \
             noeviction"
        )),
        None => Some("does not report its maxmemory-policy: grant the user +info".to_owned()),
    }
}

/// Returns a finding if the server of a `redis` policy may evict locks.
pub(super) fn eviction_finding(server: &ServerInfo, is_allowed: bool) -> Option<Finding> {
    let risk = eviction_risk(server)?;
    let message = format!("the Redis server {risk}, or set eviction: Allow in the policy");

    Some(Finding {
        is_fatal: !is_allowed,
        ..Finding::warning(status_reasons::EVICTION_UNSAFE, message)
    })
}

/// Returns a finding if the server has too few replicas, or if writes do not wait for them.
fn replica_finding(server: &ServerInfo, config: &RedisConfig) -> Option<Finding> {
    let connected = server.replicas?;
    let required = config.wait_replicas;
    let expects_failover = config.sentinel.is_some() || server.kind == ServerKind::ClusterNode;

    let (reason, message) = if connected < required {
        let message = format!(
            "no locks can be granted: the Redis server has {connected} replicas, but waitReplicas \
             is {required}; add replicas, or lower waitReplicas"
        );
        (status_reasons::REPLICAS_UNCONFIRMED, message)
    } else if connected == 0 && expects_failover {
        let message = "a Redis primary has no replica, so it cannot fail over, and its locks are \
                       lost if it loses its data: add replicas";
        (status_reasons::SERVER_ALONE, message.to_owned())
    } else if connected > 0 && required == 0 && server.good_replicas.is_none() {
        let message = format!(
            "the Redis server has {connected} replicas, but grants do not wait for them, so a \
             failover may lose a lock: set waitReplicas to 1 or more, or set \
             min-replicas-to-write on the server"
        );
        (status_reasons::REPLICAS_UNCONFIRMED, message)
    } else {
        return None;
    };

    Some(Finding {
        fails_acquires: connected < required,
        ..Finding::warning(reason, message)
    })
}

/// Returns a finding if a server refuses the writes of new locks. This writes nothing itself, and
/// relies on the connection's last `INFO`.
pub(crate) async fn refusal_finding(connection: &RedisConnection) -> Option<Finding> {
    let server = connection.server_info();
    let is_full = server.eviction_policy.as_deref() == Some("noeviction")
        && (server.max_memory).is_some_and(|limit| limit > 0 && server.counted_memory > limit);

    let (reason, problem) = if is_full {
        let problem = "it is out of memory: raise maxmemory, or delete other data";
        (status_reasons::BACKEND_FULL, problem)
    } else if server.good_replicas? == 0 || lacks_replicas(connection).await {
        let problem = "it has too few replicas: add some, or lower min-replicas-to-write";
        (status_reasons::REPLICAS_UNCONFIRMED, problem)
    } else {
        return None;
    };

    let name = connection.server_name();
    let message = format!("the Redis server {name} refuses new locks, because {problem}");
    Some(Finding {
        fails_acquires: true,
        ..Finding::warning(reason, message)
    })
}

/// Returns whether a server with some replicas needs more. It then refuses any script that may
/// write, even an empty one. A login that can only read never finds that out.
async fn lacks_replicas(connection: &RedisConnection) -> bool {
    let mut empty_script = redis::cmd("EVAL");
    empty_script.arg("#!lua\n").arg(0);

    connection.call(&empty_script).await.is_err_and(|error| {
        let cause = error.source().and_then(|it| it.downcast_ref());
        cause.and_then(RedisError::code) == Some("NOREPLICAS")
    })
}

/// Returns a finding if the server's clock is implausibly far in the past.
pub(crate) fn clock_finding(clock_millis: u64) -> Option<Finding> {
    (clock_millis < MIN_PLAUSIBLE_CLOCK_MILLIS).then(|| {
        Finding::warning(
            status_reasons::CLOCK_IMPLAUSIBLE,
            "the Redis server's clock is set to before 2020: correct it (locks that are held at \
             that moment will expire early)",
        )
    })
}

/// Returns the finding for a server on which hints cannot be published or received.
pub(crate) fn hints_forbidden_finding() -> Finding {
    Finding::warning(
        status_reasons::HINTS_FORBIDDEN,
        "release notifications are unavailable, so waiters fall back to polling: the Redis user \
         needs &pawl:*, +publish and +subscribe, and the server or proxy must support RESP3 \
         (HELLO)",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::{SentinelConfig, connection::CredentialsSource};

    const INFO: &str = "# Server\r\nredis_version:7.0.15\r\nuptime_in_seconds:77\r\n\r\n# Memory\r\n\
                        maxmemory_policy:noeviction\r\n# Replication\r\nrole:master\r\nconnected_slaves:2\r\n\
                        # Persistence\r\nloading:0\r\n";

    #[test]
    fn findings_depend_on_the_configuration() {
        let findings_for = |info: &str, configure: fn(&mut RedisConfig)| {
            let mut config = RedisConfig::new("redis://redis");
            configure(&mut config);
            server_findings(&ServerInfo::parse(info), &config)
                .into_iter()
                .map(|finding| (finding.reason, finding.is_fatal))
                .collect::<Vec<_>>()
        };
        let no_replicas = INFO.replace("connected_slaves:2", "connected_slaves:0");
        let evicting = no_replicas.replace("noeviction", "allkeys-lru");

        assert_eq!(findings_for(&no_replicas, |_| {}), []);
        assert_eq!(findings_for(&evicting, |_| {}), [("EvictionUnsafe", true)]);
        assert_eq!(
            findings_for(&evicting, |config| config.allow_eviction = true),
            [("EvictionUnsafe", false)]
        );
        assert_eq!(
            findings_for("role:master", |_| {}),
            [("EvictionUnsafe", true)]
        );

        assert_eq!(findings_for(INFO, |_| {}), [("ReplicasUnconfirmed", false)]);
        assert_eq!(findings_for(INFO, |config| config.wait_replicas = 2), []);
        assert_eq!(
            findings_for(INFO, |config| config.wait_replicas = 3),
            [("ReplicasUnconfirmed", false)]
        );

        let requires_replicas = format!("{INFO}min_slaves_good_slaves:2\r\n");
        assert_eq!(findings_for(&requires_replicas, |_| {}), []);
        assert_eq!(
            findings_for(&requires_replicas, |config| config.wait_replicas = 3),
            [("ReplicasUnconfirmed", false)]
        );
    }

    /// A standalone server needs no replica, but Sentinels and clusters exist to replace a primary.
    #[test]
    fn primary_without_a_replica_is_reported_if_failover_is_expected() {
        let reasons_for = |info: &str, config: &RedisConfig| {
            let findings = server_findings(&ServerInfo::parse(info), config);
            findings
                .iter()
                .map(|finding| finding.reason)
                .collect::<Vec<_>>()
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
        let no_replicas = INFO.replace("connected_slaves:2", "connected_slaves:0");
        let node = format!("redis_mode:cluster\r\n{no_replicas}");

        assert_eq!(reasons_for(&no_replicas, &standalone), [""; 0]);
        assert_eq!(
            reasons_for(&no_replicas, &behind_sentinels),
            ["ServerAlone"]
        );
        assert_eq!(reasons_for(&node, &standalone), ["ServerAlone"]);

        let confirmed = RedisConfig {
            wait_replicas: 1,
            ..behind_sentinels
        };
        assert_eq!(
            reasons_for(&no_replicas, &confirmed),
            ["ReplicasUnconfirmed"]
        );
    }

    #[test]
    fn implausible_clock_is_reported() {
        assert!(clock_finding(0).is_some());
        assert!(clock_finding(MIN_PLAUSIBLE_CLOCK_MILLIS).is_none());
    }
}
