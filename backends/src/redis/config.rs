//! The configuration of the Redis backend, and the parser for its URL.

use std::{sync::Arc, time::Duration};

use pawl_lock::Ttl;

use super::connection::{
    CredentialsSource, RedisEndpoint, SentinelClient, ServerAddress, ServerKind, TlsSource,
};
use crate::Participant;

/// The port of a server whose URL gives none.
const DEFAULT_PORT: u16 = 6379;

/// The configuration of a [`super::RedisBackend`].
#[derive(Clone)]
pub struct RedisConfig {
    /// `redis://host:port/database`, `rediss://…` for TLS, or `unix:///path?db=database` for a Unix
    /// socket. The port defaults to 6379 and the database to 0. The URL must not contain a user or
    /// a password.
    pub url: String,
    /// The Sentinels at which the primary is looked up. If this is set, `url` is ignored.
    pub sentinel: Option<SentinelConfig>,
    /// The credentials. They are read for each new connection, so a rotated password is picked up.
    pub credentials: CredentialsSource,
    /// The TLS configuration, read for each new connection. Required for `rediss://`, which never
    /// falls back to plain text.
    pub tls: Option<TlsSource>,
    /// How many replicas must confirm a grant or renewal before it succeeds.
    pub wait_replicas: u32,
    /// How long to wait for the replicas. The wait is also capped at a quarter of the ttl.
    pub replica_timeout: Duration,
    /// Whether to grant locks even though the server may evict them (`maxmemory-policy` other than
    /// `noeviction`).
    pub allow_eviction: bool,
    /// Whether to grant nothing after a restart, a failover or a flush, until the holds that the
    /// server may have lost have expired. It also stops calls while most Sentinels are silent.
    pub recovery_pause: bool,
    /// The policy's `lease.ttl`, which is the shortest recovery pause.
    pub ttl: Ttl,
    /// How long a key's last token is kept after the key's last use, if no floor covers it. Tokens
    /// keep increasing even if the server's clock is set back by this much. The hold is stored
    /// together with the token, so the value must be longer than any ttl plus its lock delay.
    pub keep_tokens: Duration,
    /// The timeout for dialing, including TLS and authentication.
    pub connect_timeout: Duration,
    /// The sidecar that the backend is opened for.
    pub participant: Participant,
}

/// The Sentinels that monitor a primary. Connections to them use the primary's TLS configuration,
/// if it has one.
#[derive(Clone)]
pub struct SentinelConfig {
    /// The primary's name in the Sentinels' configuration.
    pub primary: String,
    /// The Sentinels' addresses, each as `host:port`.
    pub nodes: Vec<String>,
    /// The number of the database to select on the primary.
    pub database: u32,
    /// The credentials for the Sentinels, which may differ from the primary's.
    pub credentials: CredentialsSource,
}

/// The reason why a Redis URL is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidUrlError {
    /// The URL matches none of the supported forms.
    #[error("the URL must be redis://host:port/database or unix:///path/to/redis.sock")]
    Malformed,
    /// The scheme is not `redis`, `rediss` or `unix`.
    #[error("the URL's scheme must be redis, rediss or unix")]
    UnsupportedScheme,
    /// The URL contains credentials, which belong in a Secret.
    #[error("the URL must not contain a username or password: use credentialsSecretRef")]
    ContainsCredentials,
    /// The scheme is `rediss`, but there is no TLS configuration.
    #[error("the URL requires TLS, which is not configured")]
    TlsNotConfigured,
}

impl RedisConfig {
    /// Returns the default configuration: no password, no TLS, and no waiting for replicas.
    pub fn new(url: impl Into<String>) -> Self {
        Self {
            url: url.into(),
            sentinel: None,
            credentials: CredentialsSource::none(),
            tls: None,
            wait_replicas: 0,
            replica_timeout: Duration::from_millis(500),
            allow_eviction: false,
            recovery_pause: true,
            ttl: Ttl::nearest(Duration::from_secs(10)),
            keep_tokens: Duration::from_hours(24),
            connect_timeout: Duration::from_secs(2),
            participant: Participant::default(),
        }
    }

    /// Returns the server's address and the settings for connecting to it.
    ///
    /// # Errors
    /// Returns [`InvalidUrlError`] if the URL or the address of a Sentinel is invalid.
    pub fn endpoint(&self) -> Result<RedisEndpoint, InvalidUrlError> {
        if let Some(sentinel) = &self.sentinel {
            return self.sentinel_endpoint(sentinel);
        }

        let (address, database) = match self.url.strip_prefix("unix://") {
            Some(socket) => parse_socket_url(socket)?,
            None => parse_tcp_url(&self.url)?,
        };
        let tls = match (self.url.starts_with("rediss://"), &self.tls) {
            (false, _) => None,
            (true, Some(tls)) => Some(tls.clone()),
            (true, None) => return Err(InvalidUrlError::TlsNotConfigured),
        };

        Ok(RedisEndpoint {
            address,
            database,
            tls,
            credentials: self.credentials.clone(),
            connect_timeout: self.connect_timeout,
            kind: ServerKind::Standalone,
            is_read_only: self.participant.is_read_only(),
        })
    }

    fn sentinel_endpoint(
        &self,
        sentinel: &SentinelConfig,
    ) -> Result<RedisEndpoint, InvalidUrlError> {
        let nodes = sentinel
            .nodes
            .iter()
            .map(|node| parse_tcp_url(&format!("redis://{node}")).map(|(address, _)| address))
            .collect::<Result<Vec<_>, _>>()?;
        let sentinels = SentinelClient::new(
            sentinel.primary.clone(),
            nodes,
            self.tls.as_ref(),
            &sentinel.credentials,
            self.connect_timeout,
            self.recovery_pause,
        );

        Ok(RedisEndpoint {
            address: ServerAddress::SentinelPrimary(Arc::new(sentinels)),
            database: sentinel.database.into(),
            tls: self.tls.clone(),
            credentials: self.credentials.clone(),
            connect_timeout: self.connect_timeout,
            kind: ServerKind::Standalone,
            is_read_only: self.participant.is_read_only(),
        })
    }
}

/// Parses `redis://host:port/database` into an address and a database number.
fn parse_tcp_url(url: &str) -> Result<(ServerAddress, i64), InvalidUrlError> {
    let url: http::Uri = url.parse().map_err(|_| InvalidUrlError::Malformed)?;
    match url.scheme_str() {
        Some("redis" | "rediss") => {}
        Some(_) => return Err(InvalidUrlError::UnsupportedScheme),
        None => return Err(InvalidUrlError::Malformed),
    }

    let authority = url.authority().ok_or(InvalidUrlError::Malformed)?;
    if authority.as_str().contains('@') {
        return Err(InvalidUrlError::ContainsCredentials);
    }
    if url.query().is_some() {
        return Err(InvalidUrlError::Malformed);
    }

    let host = authority
        .host()
        .trim_start_matches('[')
        .trim_end_matches(']');
    let port = authority.port().map_or(DEFAULT_PORT, |port| port.as_u16());
    if host.is_empty() || port == 0 {
        return Err(InvalidUrlError::Malformed);
    }

    let host = host.to_owned();
    let database = url.path().trim_start_matches('/');
    Ok((ServerAddress::Tcp { host, port }, parse_database(database)?))
}

/// Parses `/path?db=database`, the part of a URL after `unix://`.
fn parse_socket_url(socket: &str) -> Result<(ServerAddress, i64), InvalidUrlError> {
    let (path, query) = socket.split_once('?').unwrap_or((socket, "db="));
    let database = query
        .strip_prefix("db=")
        .ok_or(InvalidUrlError::Malformed)?;
    if !path.starts_with('/') || path.ends_with('/') {
        return Err(InvalidUrlError::Malformed);
    }

    Ok((ServerAddress::Unix(path.into()), parse_database(database)?))
}

/// Parses a database number. An empty string means 0.
fn parse_database(text: &str) -> Result<i64, InvalidUrlError> {
    if text.is_empty() {
        return Ok(0);
    }
    let database: u16 = text.parse().map_err(|_| InvalidUrlError::Malformed)?;
    Ok(database.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> Result<(String, i64), InvalidUrlError> {
        let endpoint = RedisConfig::new(url).endpoint()?;
        Ok((endpoint.name(), endpoint.database))
    }

    #[test]
    fn valid_urls_are_parsed() {
        for (url, expected) in [
            ("redis://redis", ("redis:6379", 0)),
            ("redis://redis:7000/3", ("redis:7000", 3)),
            ("redis://10.0.0.1:6379/", ("10.0.0.1:6379", 0)),
            ("redis://[::1]:6380/15", ("[::1]:6380", 15)),
            ("unix:///run/redis.sock", ("/run/redis.sock", 0)),
            ("unix:///run/redis.sock?db=7", ("/run/redis.sock", 7)),
        ] {
            let (server, database) = expected;
            assert_eq!(parse(url), Ok((server.to_owned(), database)), "{url}");
        }
    }

    #[test]
    fn invalid_urls_are_rejected() {
        for (url, expected) in [
            ("", InvalidUrlError::Malformed),
            ("redis", InvalidUrlError::Malformed),
            ("redis://", InvalidUrlError::Malformed),
            ("redis://host:0", InvalidUrlError::Malformed),
            ("redis://host/one", InvalidUrlError::Malformed),
            ("redis://host/-1", InvalidUrlError::Malformed),
            ("redis://host?db=1", InvalidUrlError::Malformed),
            ("unix://run/redis.sock", InvalidUrlError::Malformed),
            ("unix:///run/", InvalidUrlError::Malformed),
            (
                "unix:///run/redis.sock?pass=secret",
                InvalidUrlError::Malformed,
            ),
            ("http://host", InvalidUrlError::UnsupportedScheme),
            ("redis://:secret@host", InvalidUrlError::ContainsCredentials),
            ("redis://user@host", InvalidUrlError::ContainsCredentials),
            ("rediss://host", InvalidUrlError::TlsNotConfigured),
        ] {
            assert_eq!(parse(url), Err(expected), "{url}");
        }
    }
}
