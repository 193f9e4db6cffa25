//! The address of a database: a single server, several servers of one cluster, or a Unix socket.

use std::{fmt, io, net::SocketAddr, time::Duration};

use tokio::net::{TcpStream, UnixStream};
use tokio_postgres::{
    Config,
    config::{Host, SslMode},
};
use tokio_util::either::Either;

use super::errors::PostgresError;
use crate::connection::{
    dns,
    tcp::{self, TcpTimeouts},
};

/// The port of a server for which the URL gives none.
const DEFAULT_PORT: u16 = 5432;

pub(super) type ServerSocket = Either<TcpStream, UnixStream>;

/// A parsed database URL: `postgres://[user@]host[:port][,host[:port]…]/database`, or
/// `postgres://[user@]/database?host=/directory[&port=port]` for a Unix socket.
#[derive(Clone, PartialEq, Eq)]
pub struct Endpoint {
    servers: Vec<ServerAddress>,
    database: String,
    user: Option<String>,
}

/// The address of one server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ServerAddress {
    host: Host,
    port: u16,
}

/// Why a URL is not a valid [`Endpoint`]. The message never repeats the URL, which may contain a
/// password.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidEndpoint {
    /// The URL is malformed, has a different scheme, or combines a Unix socket with other servers.
    #[error("the URL must have the form postgres://host:5432/database")]
    Malformed,
    /// The URL contains a password, which belongs in a Secret.
    #[error("the URL must not contain a password: move it to the policy's Secret")]
    Password,
    /// The URL has no host.
    #[error("the URL has no host")]
    MissingHost,
    /// The URL has a TLS parameter such as `sslmode`. The policy's `tls` field replaces these.
    #[error("the URL must not set sslmode or sslnegotiation: set tls in the policy instead")]
    Tls,
    /// The URL has a parameter that could override the backend's own settings.
    #[error(
        "the URL has unsupported parameters: only host and port are allowed, to select a Unix \
         socket"
    )]
    Parameter,
}

impl Endpoint {
    /// Parses a `postgres://` or `postgresql://` URL.
    ///
    /// # Errors
    /// Returns an [`InvalidEndpoint`], which contains no part of the URL.
    pub fn try_new(url: &str) -> Result<Self, InvalidEndpoint> {
        if !url.starts_with("postgres://") && !url.starts_with("postgresql://") {
            return Err(InvalidEndpoint::Malformed);
        }
        check_parameters(url)?;

        let config: Config = url.parse().map_err(|_| InvalidEndpoint::Malformed)?;
        if config.get_password().is_some() {
            return Err(InvalidEndpoint::Password);
        }

        let hosts = config.get_hosts();
        let ports = config.get_ports();
        let to_server = |(index, host): (usize, &Host)| ServerAddress {
            host: host.clone(),
            port: ports.get(index).copied().unwrap_or(DEFAULT_PORT),
        };
        let servers: Vec<ServerAddress> = hosts.iter().enumerate().map(to_server).collect();
        if servers.is_empty() {
            return Err(InvalidEndpoint::MissingHost);
        }
        if servers.len() > 1 && servers.iter().any(ServerAddress::is_socket) {
            return Err(InvalidEndpoint::Malformed);
        }

        Ok(Self {
            servers,
            database: config.get_dbname().unwrap_or_default().to_owned(),
            user: config.get_user().map(str::to_owned),
        })
    }

    /// Returns the servers. There is at least one, and all must belong to the same cluster.
    pub(super) fn servers(&self) -> &[ServerAddress] {
        &self.servers
    }

    /// Builds the driver's configuration for a session.
    pub(super) fn driver_config(&self, identity: &str, has_tls: bool) -> Config {
        let mut config = Config::new();
        config
            .dbname(&self.database)
            .application_name(application_name(identity))
            .ssl_mode(if has_tls {
                SslMode::Require
            } else {
                SslMode::Disable
            });
        config
    }

    /// Returns the user in the URL, if there is one.
    pub(super) fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }
}

impl ServerAddress {
    /// Opens a socket to the server, and tries its IP addresses in order.
    pub(super) async fn connect(
        &self,
        dial_timeout: Duration,
        shortest_ttl: Duration,
    ) -> Result<ServerSocket, PostgresError> {
        let socket = match &self.host {
            Host::Tcp(name) => {
                let addresses = dns::resolve(name, self.port, dial_timeout).await?;
                connect_tcp(&addresses, shortest_ttl)
                    .await
                    .map(Either::Left)
            }
            Host::Unix(directory) => {
                let path = directory.join(format!(".s.PGSQL.{}", self.port));
                UnixStream::connect(path).await.map(Either::Right)
            }
        };
        socket.map_err(PostgresError::Unreachable)
    }

    /// Returns this address with `peer` in place of its name, so that it needs no look-up.
    pub(super) fn resolved_to(&self, peer: Option<SocketAddr>) -> Self {
        Self {
            host: peer.map_or_else(|| self.host.clone(), |it| Host::Tcp(it.ip().to_string())),
            port: self.port,
        }
    }

    /// Returns the name that the server's certificate must have. A Unix socket has none.
    pub(super) fn tls_name(&self) -> &str {
        match &self.host {
            Host::Tcp(name) => name,
            Host::Unix(_) => "",
        }
    }

    fn is_socket(&self) -> bool {
        matches!(self.host, Host::Unix(_))
    }
}

async fn connect_tcp(addresses: &[SocketAddr], shortest_ttl: Duration) -> io::Result<TcpStream> {
    let unacknowledged = tcp_user_timeout(shortest_ttl);
    let timeouts = TcpTimeouts {
        unacknowledged,
        keepalive_idle: unacknowledged / 2,
        keepalive_interval: Duration::from_secs(1),
    };

    let stream = tcp::connect(addresses).await?;
    timeouts.apply(&stream)?;
    Ok(stream)
}

/// Checks the query parameters before the driver sees them, because it supports some that would
/// weaken TLS.
fn check_parameters(url: &str) -> Result<(), InvalidEndpoint> {
    let Some((_, query)) = url.split_once('?') else {
        return Ok(());
    };

    for parameter in query.split('&') {
        match parameter.split_once('=').unwrap_or((parameter, "")) {
            ("host", directory) if directory.starts_with('/') => {}
            ("port", _) => {}
            ("sslmode" | "sslnegotiation", _) => return Err(InvalidEndpoint::Tls),
            ("password", _) => return Err(InvalidEndpoint::Password),
            _ => return Err(InvalidEndpoint::Parameter),
        }
    }
    Ok(())
}

/// Returns `pawl/<identity>`, limited to printable ASCII and to the 63 bytes that the server keeps.
fn application_name(identity: &str) -> String {
    let printable = identity.chars().filter(char::is_ascii_graphic);
    "pawl/".chars().chain(printable).take(63).collect()
}

impl fmt::Display for ServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Tcp(name) => write!(f, "{name}:{}", self.port),
            Host::Unix(directory) => write!(f, "{}:{}", directory.display(), self.port),
        }
    }
}

/// Displays the servers and the database, but not the user.
impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, server) in self.servers.iter().enumerate() {
            let separator = if index == 0 { "" } else { "," };
            write!(f, "{separator}{server}")?;
        }
        write!(f, "/{}", self.database)
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.to_string(), f)
    }
}

/// Returns how long a TCP connection may be unresponsive before either end closes it. This is the
/// shortest ttl in use, but at least 2 s so that TCP's normal delays do not trigger it.
///
/// It is only a fallback: the connection manager replaces an unresponsive connection sooner.
pub(super) fn tcp_user_timeout(shortest_ttl: Duration) -> Duration {
    shortest_ttl.max(Duration::from_secs(2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_displayed_without_its_user() {
        for (url, expected) in [
            ("postgres://app@db:6543,db2/app", "db:6543,db2:5432/app"),
            ("postgres://app@[::1]/app", "::1:5432/app"),
            (
                "postgres://app@/app?host=/run/postgresql&port=5433",
                "/run/postgresql:5433/app",
            ),
        ] {
            let endpoint = Endpoint::try_new(url).unwrap();
            assert_eq!(endpoint.to_string(), expected);
            assert_eq!(format!("{endpoint:?}"), format!("{expected:?}"));
            assert_eq!(endpoint.user(), Some("app"));
        }
    }

    #[test]
    fn malformed_urls_passwords_and_parameters_are_rejected() {
        for (url, expected) in [
            ("redis://db", InvalidEndpoint::Malformed),
            ("host=db", InvalidEndpoint::Malformed),
            ("postgres://a:secret@db/app", InvalidEndpoint::Password),
            ("postgres://db/app?password=x", InvalidEndpoint::Password),
            ("postgres://db/app?sslmode=disable", InvalidEndpoint::Tls),
            (
                "postgres://db/app?options=-cfsync%3Doff",
                InvalidEndpoint::Parameter,
            ),
            (
                "postgres://a,b/app?target_session_attrs=any",
                InvalidEndpoint::Parameter,
            ),
            ("postgres:///app?host=db", InvalidEndpoint::Parameter),
            ("postgres://db/app?host=/run", InvalidEndpoint::Malformed),
            ("postgres:///app", InvalidEndpoint::MissingHost),
        ] {
            assert_eq!(Endpoint::try_new(url).map(|_| ()), Err(expected), "{url}");
        }
    }

    #[test]
    fn the_application_name_is_short_and_printable() {
        assert_eq!(application_name("web-0"), "pawl/web-0");
        assert_eq!(application_name(&"x".repeat(100)).len(), 63);
        assert_eq!(application_name("a\n b\u{e4}"), "pawl/ab");
    }
}
