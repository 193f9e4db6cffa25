//! The configuration of the Redis backend, and the parser for its URL.

use std::{sync::Arc, time::Duration};

use super::connection::{Address, CredentialsSource, Endpoint, Kind, Sentinels, TlsSource};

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
    /// How long a key's last token is kept after the key's last use. Tokens keep increasing even if
    /// the server's clock is set back by this much. The hold is stored together with the token, so
    /// this must be longer than any ttl plus its lock delay.
    pub remember: Duration,
    /// The timeout for dialing, including TLS and authentication.
    pub connect_timeout: Duration,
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
pub enum InvalidUrl {
    /// The URL matches none of the supported forms.
    #[error("the URL must be redis://host:port/database or unix:///path/of/the.sock")]
    Form,
    /// The scheme is not `redis`, `rediss` or `unix`.
    #[error("the URL's scheme must be redis, rediss or unix")]
    Scheme,
    /// The URL contains credentials, which belong in a Secret.
    #[error("the URL contains a user or a password: use credentialsSecretRef")]
    Credentials,
    /// The scheme is `rediss`, but there is no TLS configuration.
    #[error("the URL asks for TLS, which is not configured")]
    NoTls,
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
            remember: Duration::from_hours(24),
            connect_timeout: Duration::from_secs(2),
        }
    }

    /// Returns the server's address and the settings for connecting to it.
    ///
    /// # Errors
    /// Returns [`InvalidUrlError`] if the URL or the address of a Sentinel is invalid.
    pub fn endpoint(&self) -> Result<Endpoint, InvalidUrl> {
        if let Some(sentinel) = &self.sentinel {
            return self.primary(sentinel);
        }

        let (address, database) = match self.url.strip_prefix("unix://") {
            Some(socket) => at_socket(socket)?,
            None => at_host(&self.url)?,
        };
        let tls = match (self.url.starts_with("rediss://"), &self.tls) {
            (false, _) => None,
            (true, Some(tls)) => Some(tls.clone()),
            (true, None) => return Err(InvalidUrl::NoTls),
        };

        Ok(Endpoint {
            address,
            database,
            tls,
            credentials: self.credentials.clone(),
            connect_timeout: self.connect_timeout,
            kind: Kind::Standalone,
        })
    }

    fn primary(&self, sentinel: &SentinelConfig) -> Result<Endpoint, InvalidUrl> {
        let nodes = sentinel
            .nodes
            .iter()
            .map(|node| at_host(&format!("redis://{node}")).map(|(address, _)| address))
            .collect::<Result<Vec<_>, _>>()?;
        let sentinels = Sentinels::new(
            sentinel.primary.clone(),
            nodes,
            self.tls.as_ref(),
            &sentinel.credentials,
            self.connect_timeout,
        );

        Ok(Endpoint {
            address: Address::Primary(Arc::new(sentinels)),
            database: sentinel.database.into(),
            tls: self.tls.clone(),
            credentials: self.credentials.clone(),
            connect_timeout: self.connect_timeout,
            kind: Kind::Standalone,
        })
    }
}

/// Parses `redis://host:port/database` into an address and a database number.
fn at_host(url: &str) -> Result<(Address, i64), InvalidUrl> {
    let url: http::Uri = url.parse().map_err(|_| InvalidUrl::Form)?;
    match url.scheme_str() {
        Some("redis" | "rediss") => {}
        Some(_) => return Err(InvalidUrl::Scheme),
        None => return Err(InvalidUrl::Form),
    }

    let authority = url.authority().ok_or(InvalidUrl::Form)?;
    if authority.as_str().contains('@') {
        return Err(InvalidUrl::Credentials);
    }
    if url.query().is_some() {
        return Err(InvalidUrl::Form);
    }

    let host = authority
        .host()
        .trim_start_matches('[')
        .trim_end_matches(']');
    let port = authority.port().map_or(6379, |port| port.as_u16());
    if host.is_empty() || port == 0 {
        return Err(InvalidUrl::Form);
    }

    let host = host.to_owned();
    let database = url.path().trim_start_matches('/');
    Ok((Address::Tcp { host, port }, read_database(database)?))
}

/// Parses `/path?db=database`, the part of a URL after `unix://`.
fn at_socket(socket: &str) -> Result<(Address, i64), InvalidUrl> {
    let (path, query) = socket.split_once('?').unwrap_or((socket, "db="));
    let database = query.strip_prefix("db=").ok_or(InvalidUrl::Form)?;
    if !path.starts_with('/') || path.ends_with('/') {
        return Err(InvalidUrl::Form);
    }

    Ok((Address::Unix(path.into()), read_database(database)?))
}

/// Parses a database number. An empty string means 0.
fn read_database(text: &str) -> Result<i64, InvalidUrl> {
    if text.is_empty() {
        return Ok(0);
    }
    let database: u16 = text.parse().map_err(|_| InvalidUrl::Form)?;
    Ok(database.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> Result<(String, i64), InvalidUrl> {
        let endpoint = RedisConfig::new(url).endpoint()?;
        Ok((endpoint.name(), endpoint.database))
    }

    #[test]
    fn urls_are_taken_apart() {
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
    fn others_are_refused() {
        for (url, why) in [
            ("", InvalidUrl::Form),
            ("redis", InvalidUrl::Form),
            ("redis://", InvalidUrl::Form),
            ("redis://host:0", InvalidUrl::Form),
            ("redis://host/one", InvalidUrl::Form),
            ("redis://host/-1", InvalidUrl::Form),
            ("redis://host?db=1", InvalidUrl::Form),
            ("unix://run/redis.sock", InvalidUrl::Form),
            ("unix:///run/", InvalidUrl::Form),
            ("unix:///run/redis.sock?pass=secret", InvalidUrl::Form),
            ("http://host", InvalidUrl::Scheme),
            ("redis://:secret@host", InvalidUrl::Credentials),
            ("redis://user@host", InvalidUrl::Credentials),
            ("rediss://host", InvalidUrl::NoTls),
        ] {
            assert_eq!(parse(url), Err(why), "{url}");
        }
    }
}
