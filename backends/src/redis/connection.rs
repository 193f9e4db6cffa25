//! Connections to one Redis server. Calls are answered in the order in which they were written, so a cancelled call does not delay
//! the others.
//!
//! This module knows nothing of locks, because `redlock` uses it too.

use std::{path::PathBuf, sync::Arc, time::Duration};

use pawl_kit::secrets::{Fingerprint, Secret};

use super::errors::Failure;

pub use crate::connection::manager::CallResult;
pub use info::ServerInfo;
pub use invocation::Invocation;
pub use link::Link;
pub use live::{Connection, Socket};
pub use sentinel::Sentinels;

mod dial;
mod follow;
mod info;
mod invocation;
mod link;
mod live;
mod sentinel;

/// How long background calls wait for an answer: TCP gives up data that is not acknowledged by then.
pub const STALLED_AFTER: Duration = Duration::from_secs(10);

/// A user and a password.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// The ACL user; `default` if there is none.
    pub username: Option<String>,
    /// The password; no authentication if there is none.
    pub password: Option<Secret>,
}

/// Reads a value that may change, or may be unavailable for a while.
type Source<T> = dyn Fn() -> Result<T, Failure> + Send + Sync;

/// Where credentials come from, asked before each connection.
#[derive(Clone)]
pub struct CredentialsSource {
    read: Arc<Source<Credentials>>,
    version: Arc<dyn Fn() -> Option<Fingerprint> + Send + Sync>,
}

/// Where the TLS configuration comes from, asked before each connection.
#[derive(Clone)]
pub struct TlsSource(Arc<Source<Arc<rustls::ClientConfig>>>);

impl CredentialsSource {
    /// Credentials. The failure's category should be [`Category::Config`](pawl_lock::backend::Category::Config).
    pub fn new(source: impl Fn() -> Result<Credentials, Failure> + Send + Sync + 'static) -> Self {
        Self {
            read: Arc::new(source),
            version: Arc::new(|| None),
        }
    }

    /// Adds the version of the policy's secret files, those for TLS too. After the server refused the login, or had a certificate that
    /// is not trusted, another version causes the next attempt at once.
    #[must_use]
    pub fn with_version(
        self,
        version: impl Fn() -> Option<Fingerprint> + Send + Sync + 'static,
    ) -> Self {
        Self {
            version: Arc::new(version),
            ..self
        }
    }

    /// No authentication.
    pub fn none() -> Self {
        Self::new(|| Ok(Credentials::default()))
    }

    fn get(&self) -> Result<Credentials, Failure> {
        (self.read)()
    }
}

impl TlsSource {
    /// A configuration. The failure's category should be [`Category::Tls`](pawl_lock::backend::Category::Tls).
    pub fn new(
        source: impl Fn() -> Result<Arc<rustls::ClientConfig>, Failure> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(source))
    }

    fn get(&self) -> Result<Arc<rustls::ClientConfig>, Failure> {
        (self.0)()
    }
}

/// Where a server listens.
#[derive(Clone, Debug)]
pub enum Address {
    /// A port.
    Tcp {
        /// The server's DNS name or IP address, which is also the name that its certificate must have.
        host: String,
        /// The port's number.
        port: u16,
    },
    /// A Unix socket, by its path.
    Unix(PathBuf),
    /// The port of the primary that Sentinels name at each connection.
    Primary(Arc<Sentinels>),
}

/// A server and how to reach it.
#[derive(Clone)]
pub struct Endpoint {
    /// Where it listens.
    pub address: Address,
    /// The database to use.
    pub database: i64,
    /// TLS, if it is to be used.
    pub tls: Option<TlsSource>,
    /// The sidecar's login.
    pub credentials: CredentialsSource,
    /// How long making a connection may take.
    pub connect_timeout: Duration,
    /// The kind of server that is expected there.
    pub kind: Kind,
}

/// A kind of server that speaks the protocol of Redis.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Kind {
    /// It serves all keys.
    #[default]
    Standalone,
    /// It serves some slots of a Redis Cluster.
    ClusterNode,
    /// It watches other servers, and has no keys.
    Sentinel,
}

impl Endpoint {
    /// The server as messages name it.
    pub fn name(&self) -> String {
        self.address.name()
    }
}

impl Address {
    /// The address as messages name it.
    pub fn name(&self) -> String {
        match self {
            Self::Tcp { host, port } if host.contains(':') => format!("[{host}]:{port}"),
            Self::Tcp { host, port } => format!("{host}:{port}"),
            Self::Unix(path) => path.display().to_string(),
            Self::Primary(sentinels) => sentinels.name().to_owned(),
        }
    }
}

/// A subscription to a channel.
#[derive(Clone)]
pub struct Subscription {
    /// The channel.
    pub channel: String,
    /// Called for each notice, from the connection's task: it must not block.
    pub notify: Arc<dyn Fn(Notice<'_>) + Send + Sync>,
}

/// A notice of a subscription.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Notice<'a> {
    /// A message.
    Message(&'a [u8]),
    /// The subscription was made again after the connection broke: messages may have been lost.
    Again,
}
