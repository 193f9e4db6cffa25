//! The address of a database: one server, the servers of one cluster, or a Unix socket.

use std::{fmt, time::Duration};

use tokio_postgres::{
    Config,
    config::{Host, SslMode},
};

/// How long a TCP connect to one address may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A database and where it is: `postgres://[user@]host[:port][,host[:port]…]/database`, or for a Unix socket
/// `postgres://[user@]/database?host=/directory[&port=port]`.
#[derive(Clone, PartialEq, Eq)]
pub struct Endpoint {
    servers: Vec<Server>,
    database: String,
    user: Option<String>,
}

/// Where one server listens.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Server {
    host: Host,
    port: u16,
}

/// Why a text is not an [`Endpoint`]. Never contains the text, which may have a password in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidEndpoint {
    /// Not a URL of this kind.
    #[error("it must have the form postgres://host:5432/database")]
    Form,
    /// A password.
    #[error("it contains a password: put it into the policy's Secret")]
    Password,
    /// No host.
    #[error("it names no host")]
    Host,
    /// `sslmode` and the like, which the policy's `tls` replaces.
    #[error("it has the parameter sslmode or sslnegotiation: set the policy's tls instead")]
    Tls,
    /// Parameters that would override the backend's own settings.
    #[error(
        "it has parameters: only host and port are allowed, for the directory of a Unix socket"
    )]
    Parameter,
}

impl Endpoint {
    /// Reads a URL.
    ///
    /// # Errors
    /// [`InvalidEndpoint`], without a part of the URL in it.
    pub fn try_new(url: &str) -> Result<Self, InvalidEndpoint> {
        if !url.starts_with("postgres://") && !url.starts_with("postgresql://") {
            return Err(InvalidEndpoint::Form);
        }
        check_parameters(url)?;
        let config: Config = url.parse().map_err(|_| InvalidEndpoint::Form)?;
        if config.get_password().is_some() {
            return Err(InvalidEndpoint::Password);
        }
        let (hosts, ports) = (config.get_hosts(), config.get_ports());
        let server = |(index, host): (usize, &Host)| Server {
            host: host.clone(),
            port: ports.get(index).copied().unwrap_or(5432),
        };
        let servers: Vec<Server> = hosts.iter().enumerate().map(server).collect();
        if servers.is_empty() {
            return Err(InvalidEndpoint::Host);
        }
        if servers.len() > 1 && servers.iter().any(Server::is_socket) {
            return Err(InvalidEndpoint::Form);
        }
        Ok(Self {
            servers,
            database: config.get_dbname().unwrap_or_default().to_owned(),
            user: config.get_user().map(str::to_owned),
        })
    }

    /// The servers, at least one. Several are those of one cluster.
    pub(super) fn servers(&self) -> &[Server] {
        &self.servers
    }

    /// The driver's configuration for one connection to one of the servers.
    pub(super) fn driver(
        &self,
        server: &Server,
        identity: &str,
        has_tls: bool,
        ttl: Duration,
    ) -> Config {
        let mut config = Config::new();
        match &server.host {
            Host::Tcp(name) => config.host(name),
            Host::Unix(directory) => config.host_path(directory),
        };
        let silence = tcp_silence(ttl);
        config
            .port(server.port)
            .dbname(&self.database)
            .application_name(application_name(identity))
            .ssl_mode(if has_tls {
                SslMode::Require
            } else {
                SslMode::Disable
            })
            .connect_timeout(CONNECT_TIMEOUT)
            .keepalives(true)
            .keepalives_idle((silence / 2).max(Duration::from_secs(1)))
            .keepalives_interval(Duration::from_secs(1))
            .keepalives_retries(3)
            .tcp_user_timeout(silence);
        config
    }

    /// The user that the URL names.
    pub(super) fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }
}

impl Server {
    fn is_socket(&self) -> bool {
        matches!(self.host, Host::Unix(_))
    }
}

/// Checks the parameters before the driver reads them, because some of its own would weaken TLS.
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

/// `pawl/<identity>`, cut to what the server keeps of it.
fn application_name(identity: &str) -> String {
    let printable = identity.chars().filter(char::is_ascii_graphic);
    "pawl/".chars().chain(printable).take(63).collect()
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Tcp(name) => write!(f, "{name}:{}", self.port),
            Host::Unix(directory) => write!(f, "{}:{}", directory.display(), self.port),
        }
    }
}

/// Without the user.
impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, server) in self.servers.iter().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            write!(f, "{comma}{server}")?;
        }
        write!(f, "/{}", self.database)
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.to_string(), f)
    }
}

/// How long a TCP connection may be silent before either end closes it: the ttl, but at least 2 s, because TCP's own delays are
/// shorter than that. [`super::silence`] replaces a silent connection sooner; this is the fallback.
pub(super) fn tcp_silence(ttl: Duration) -> Duration {
    ttl.max(Duration::from_secs(2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_shown_without_its_user() {
        for (url, shown) in [
            ("postgres://app@db:6543,db2/app", "db:6543,db2:5432/app"),
            ("postgres://app@[::1]/app", "::1:5432/app"),
            (
                "postgres://app@/app?host=/run/postgresql&port=5433",
                "/run/postgresql:5433/app",
            ),
        ] {
            let endpoint = Endpoint::try_new(url).unwrap();
            assert_eq!(endpoint.to_string(), shown);
            assert_eq!(format!("{endpoint:?}"), format!("{shown:?}"));
            assert_eq!(endpoint.user(), Some("app"));
        }
    }

    #[test]
    fn an_endpoint_has_no_secret_and_no_setting() {
        for (url, why) in [
            ("redis://db", InvalidEndpoint::Form),
            ("host=db", InvalidEndpoint::Form),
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
            ("postgres://db/app?host=/run", InvalidEndpoint::Form),
            ("postgres:///app", InvalidEndpoint::Host),
        ] {
            assert_eq!(Endpoint::try_new(url).map(|_| ()), Err(why), "{url}");
        }
    }

    #[test]
    fn the_application_name_is_short_and_printable() {
        assert_eq!(application_name("web-0"), "pawl/web-0");
        assert_eq!(application_name(&"x".repeat(100)).len(), 63);
        assert_eq!(application_name("a\n b\u{e4}"), "pawl/ab");
    }
}
