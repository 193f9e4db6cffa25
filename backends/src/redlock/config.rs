//! The configuration of the backend.

use std::time::Duration;

use pawl_lock::{Ttl, quorum::InvalidQuorum};

use crate::redis::{
    InvalidUrl, RedisConfig,
    connection::{CredentialsSource, TlsSource},
};

/// The configuration of a [`super::Redlock`].
#[derive(Clone)]
pub struct RedlockConfig {
    /// The nodes' URLs, as [`RedisConfig::url`]: an odd number from 3 to 15, all different servers.
    pub nodes: Vec<String>,
    /// Asked before each connection is made; the same at every node.
    pub credentials: CredentialsSource,
    /// Asked before each TLS connection is made. Needed for `rediss://`.
    pub tls: Option<TlsSource>,
    /// How long the nodes have to answer one step of a call. A node that does not answer in this time counts as down. At most a
    /// fifth of the ttl. Absent: a twentieth of the ttl, between 5 ms and 250 ms.
    pub node_timeout: Option<Duration>,
    /// The longest ttl of any caller: a node that restarted does not count until this time has passed.
    pub max_ttl: Ttl,
    /// Whether nodes count that may evict locks (`maxmemory-policy` other than `noeviction`).
    pub allow_eviction: bool,
    /// As [`RedisConfig::remember`], at each node.
    pub remember: Duration,
    /// How long making a connection may take, with TLS and authentication.
    pub connect_timeout: Duration,
}

/// Why a list of nodes is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidNodes {
    /// The number of nodes is too small, too large, or even.
    #[error(transparent)]
    Count(#[from] InvalidQuorum),
    /// The URL of a node is invalid.
    #[error("node {node} (counted from 1): {source}")]
    Url {
        /// The number of the node, from 1.
        node: usize,
        /// The fault.
        source: InvalidUrl,
    },
    /// A server occurs twice, and would have two votes.
    #[error("the server {server} is named twice: name independent servers")]
    Twice {
        /// The server.
        server: String,
    },
}

impl InvalidNodes {
    /// The kind of failure, for metrics.
    pub const fn category(&self) -> pawl_lock::backend::ErrorCategory {
        pawl_lock::backend::ErrorCategory::Config
    }
}

impl RedlockConfig {
    /// Upper bound of the default for `node_timeout`.
    const LONGEST: Duration = Duration::from_millis(250);
    /// Lower bound of the default for `node_timeout`.
    const SHORTEST: Duration = Duration::from_millis(5);

    /// The defaults for these nodes: no password, no TLS, ttls of up to five minutes.
    pub fn new(nodes: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let one = RedisConfig::new("");
        Self {
            nodes: nodes.into_iter().map(Into::into).collect(),
            credentials: one.credentials,
            tls: None,
            node_timeout: None,
            max_ttl: Ttl::try_new(Duration::from_mins(5)).unwrap_or(Ttl::MAX),
            allow_eviction: one.allow_eviction,
            remember: one.remember,
            connect_timeout: one.connect_timeout,
        }
    }

    /// How long the nodes have to answer one step of a call with this ttl.
    pub fn patience(&self, ttl: Ttl) -> Duration {
        let ttl = ttl.as_duration();
        match self.node_timeout {
            Some(timeout) => timeout.min(ttl / 5),
            None => (ttl / 20).clamp(Self::SHORTEST, Self::LONGEST),
        }
    }

    /// How long the nodes have to answer a call without a ttl.
    pub fn patience_without_ttl(&self) -> Duration {
        self.node_timeout.unwrap_or(Self::LONGEST)
    }

    /// The configuration of one node.
    pub(super) fn node(&self, url: &str) -> RedisConfig {
        RedisConfig {
            credentials: self.credentials.clone(),
            tls: self.tls.clone(),
            connect_timeout: self.connect_timeout,
            ..RedisConfig::new(url)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_have_little_time_against_the_ttl() {
        let mut config = RedlockConfig::new(["redis://a"]);
        let patience = |config: &RedlockConfig, millis| {
            config.patience(Ttl::try_new(Duration::from_millis(millis)).unwrap())
        };
        assert_eq!(patience(&config, 100), Duration::from_millis(5));
        assert_eq!(patience(&config, 2_000), Duration::from_millis(100));
        assert_eq!(patience(&config, 60_000), Duration::from_millis(250));
        config.node_timeout = Some(Duration::from_secs(1));
        assert_eq!(patience(&config, 2_000), Duration::from_millis(400));
        assert_eq!(patience(&config, 60_000), Duration::from_secs(1));
    }
}
