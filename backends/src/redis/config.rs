//! The configuration of the backend.

use std::time::Duration;

use std::sync::Arc;

use super::connection::{Address, CredentialsSource, Endpoint, Kind, Sentinels, TlsSource};

/// The configuration of a [`super::Redis`].
#[derive(Clone)]
pub struct RedisConfig {
    /// `redis://host:port/database`, `rediss://…` for TLS, or `unix:///path?db=database` for a Unix socket. The port is 6379
    /// and the database 0 if they are left out. Neither a user nor a password may be in it.
    pub url: String,
    /// The Sentinels that name the server, if `url` does not.
    pub sentinel: Option<SentinelConfig>,
    /// Asked before each connection is made, so that a rotated password is used.
    pub credentials: CredentialsSource,
    /// Asked before each TLS connection is made. Needed for `rediss://`; there is no way back to plain text.
    pub tls: Option<TlsSource>,
    /// How many replicas must have a grant or renewal before it is answered.
    pub wait_replicas: u32,
    /// How long they may take, at most; never more than a quarter of the ttl.
    pub replica_timeout: Duration,
    /// Whether locks are given although the server may evict them (`maxmemory-policy` other than `noeviction`).
    pub allow_eviction: bool,
    /// How long the last token of a key is kept after the key's last use. Tokens climb even if the server's clock is set back
    /// by up to this much. The hold is stored with the token, so it must be longer than any ttl and its lock delay.
    pub remember: Duration,
    /// How long making a connection may take, with TLS and authentication.
    pub connect_timeout: Duration,
}

/// The Sentinels of a primary. They are reached with the TLS of the primary, if it has any.
#[derive(Clone)]
pub struct SentinelConfig {
    /// The primary's name in their configuration.
    pub primary: String,
    /// Their addresses, `host:port` each.
    pub nodes: Vec<String>,
    /// The number of the database at the primary.
    pub database: u32,
    /// The login at the Sentinels.
    pub credentials: CredentialsSource,
}

/// Why a URL does not name a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidUrl {
    /// It has another form.
    #[error("the URL must be redis://host:port/database or unix:///path/of/the.sock")]
    Form,
    /// It has another scheme.
    #[error("the URL's scheme must be redis, rediss or unix")]
    Scheme,
    /// It contains credentials, which belong into a Secret.
    #[error("the URL contains a user or a password: use credentialsSecretRef")]
    Credentials,
    /// It asks for TLS, and there is no TLS configuration.
    #[error("the URL asks for TLS, which is not configured")]
    NoTls,
}

impl RedisConfig {
    /// The defaults for a server: no password, no TLS, no waiting for replicas.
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

    /// The server's address and how to reach it.
    ///
    /// # Errors
    /// [`InvalidUrl`].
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
            .map(|node| at_host(&format!("redis://{node}")));
        let nodes = nodes.map(|node| node.map(|(address, _)| address));
        let nodes = nodes.collect::<Result<Vec<_>, _>>()?;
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

/// Reads `redis://host:port/database`.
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

/// Reads `/path?db=database`.
fn at_socket(socket: &str) -> Result<(Address, i64), InvalidUrl> {
    let (path, query) = socket.split_once('?').unwrap_or((socket, "db="));
    let database = query.strip_prefix("db=").ok_or(InvalidUrl::Form)?;
    if !path.starts_with('/') || path.ends_with('/') {
        return Err(InvalidUrl::Form);
    }
    Ok((Address::Unix(path.into()), read_database(database)?))
}

/// Reads the number of a database; 0 if there is none.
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
