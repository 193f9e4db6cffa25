//! The configuration of the Redlock backend.

use std::time::Duration;

use pawl_lock::{Ttl, quorum::InvalidQuorumError};

use crate::{
    Participant,
    redis::{
        InvalidUrlError, RedisConfig,
        connection::{CredentialsSource, TlsSource},
    },
};

/// The configuration of a [`super::RedlockBackend`].
#[derive(Clone)]
pub struct RedlockConfig {
    /// The nodes' URLs, in the format of [`RedisConfig::url`]. They must name an odd number of
    /// distinct servers, from 3 to 15.
    pub nodes: Vec<String>,
    /// The credentials for all nodes, read for each new connection.
    pub credentials: CredentialsSource,
    /// The TLS configuration, read for each new connection. Required for `rediss://`.
    pub tls: Option<TlsSource>,
    /// How long the nodes may take to respond to one phase of a call, capped at a fifth of the ttl.
    /// A node that takes longer is treated as down. Renewals are exempt.
    ///
    /// The default is a twentieth of the ttl, clamped to between 5 ms and 250 ms.
    pub node_timeout: Option<Duration>,
    /// The longest ttl that any caller may use. A restarted node may not vote until this time has
    /// passed.
    pub max_ttl: Ttl,
    /// How long each node keeps a key's last token. See [`RedisConfig::keep_tokens`].
    pub keep_tokens: Duration,
    /// The timeout for dialing, including TLS and authentication.
    pub connect_timeout: Duration,
    /// The sidecar that the backend is opened for.
    pub participant: Participant,
}

/// The reason why a list of nodes is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidNodesError {
    /// The number of nodes is too small, too large, or even.
    #[error(transparent)]
    Count(#[from] InvalidQuorumError),
    /// The URL of a node is invalid.
    #[error("node {node} (counting from 1): {source}")]
    Url {
        /// The node's position in the list, starting at 1.
        node: usize,
        /// The reason why the URL is invalid.
        source: InvalidUrlError,
    },
    /// A server is listed twice, and would have two votes.
    #[error("the server {server} is listed twice: Redlock requires independent servers")]
    Duplicate {
        /// The server's address.
        server: String,
    },
}

impl InvalidNodesError {
    /// Returns the error category, for metrics.
    pub const fn category(&self) -> pawl_lock::backend::ErrorCategory {
        pawl_lock::backend::ErrorCategory::Config
    }
}

impl RedlockConfig {
    /// The upper bound of the default `node_timeout`.
    const MAX_DEFAULT_TIMEOUT: Duration = Duration::from_millis(250);
    /// The lower bound of the default `node_timeout`.
    const MIN_DEFAULT_TIMEOUT: Duration = Duration::from_millis(5);

    /// Returns the default configuration for these nodes: no password, no TLS, and a maximum ttl of
    /// five minutes.
    pub fn new(nodes: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let defaults = RedisConfig::new("");
        Self {
            nodes: nodes.into_iter().map(Into::into).collect(),
            credentials: defaults.credentials,
            tls: None,
            node_timeout: None,
            max_ttl: Ttl::try_new(Duration::from_mins(5)).unwrap_or(Ttl::MAX),
            keep_tokens: defaults.keep_tokens,
            connect_timeout: defaults.connect_timeout,
            participant: defaults.participant,
        }
    }

    /// Returns how long the nodes may take to respond to one phase of a call with this ttl.
    pub fn timeout_for(&self, ttl: Ttl) -> Duration {
        let ttl = ttl.as_duration();
        match self.node_timeout {
            Some(timeout) => timeout.min(ttl / 5),
            None => (ttl / 20).clamp(Self::MIN_DEFAULT_TIMEOUT, Self::MAX_DEFAULT_TIMEOUT),
        }
    }

    /// Returns how long the nodes may take to respond to a call that has no ttl.
    pub fn timeout_without_ttl(&self) -> Duration {
        self.node_timeout.unwrap_or(Self::MAX_DEFAULT_TIMEOUT)
    }

    /// Returns the connection settings for one node.
    pub(super) fn node_config(&self, url: &str) -> RedisConfig {
        RedisConfig {
            credentials: self.credentials.clone(),
            tls: self.tls.clone(),
            connect_timeout: self.connect_timeout,
            participant: self.participant.clone(),
            ..RedisConfig::new(url)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_timeout_is_a_fraction_of_the_ttl() {
        let mut config = RedlockConfig::new(["redis://a"]);
        let timeout = |config: &RedlockConfig, millis| {
            config.timeout_for(Ttl::try_new(Duration::from_millis(millis)).unwrap())
        };

        assert_eq!(timeout(&config, 100), Duration::from_millis(5));
        assert_eq!(timeout(&config, 2_000), Duration::from_millis(100));
        assert_eq!(timeout(&config, 60_000), Duration::from_millis(250));

        config.node_timeout = Some(Duration::from_secs(1));
        assert_eq!(timeout(&config, 2_000), Duration::from_millis(400));
        assert_eq!(timeout(&config, 60_000), Duration::from_secs(1));
    }
}
