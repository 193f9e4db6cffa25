//! Connections to one Redis server. Commands are pipelined and their responses arrive in order, so
//! a cancelled call does not delay the others.
//!
//! This module contains no locking logic, because the `redlock` backend uses it too.

use std::{path::PathBuf, sync::Arc, time::Duration};

use pawl_kit::secrets::{Fingerprint, Secret};

use super::errors::RedisBackendError;

pub use crate::connection::manager::CallResult;
pub use established::{RedisConnection, RedisSocket};
pub use info::ServerInfo;
pub use invocation::ScriptInvocation;
pub use manager::RedisConnectionManager;
pub use sentinel::SentinelClient;

mod contact;
mod dial;
mod established;
mod failover;
mod framing;
mod info;
mod invocation;
mod manager;
mod sentinel;

/// How long background calls wait for a response. By then, TCP has given up on unacknowledged data.
pub const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(10);

/// The login for a Redis server or Sentinel.
#[derive(Clone, Debug, Default)]
pub struct RedisCredentials {
    /// The ACL user. `None` selects the user `default`.
    pub username: Option<String>,
    /// The password. `None` disables authentication.
    pub password: Option<Secret>,
}

/// A function that reads a value which may change or be temporarily unavailable.
type SourceFn<T> = dyn Fn() -> Result<T, RedisBackendError> + Send + Sync;

/// Provides the current credentials each time a connection is dialed.
#[derive(Clone)]
pub struct CredentialsSource {
    read: Arc<SourceFn<RedisCredentials>>,
    secrets_fingerprint: Arc<dyn Fn() -> Option<Fingerprint> + Send + Sync>,
}

/// Provides the current TLS configuration each time a connection is dialed.
#[derive(Clone)]
pub struct TlsSource(Arc<SourceFn<Arc<rustls::ClientConfig>>>);

impl CredentialsSource {
    /// Creates a source from a function, whose errors should have the category
    /// [`Config`](pawl_lock::backend::ErrorCategory::Config).
    pub fn new(
        source: impl Fn() -> Result<RedisCredentials, RedisBackendError> + Send + Sync + 'static,
    ) -> Self {
        Self {
            read: Arc::new(source),
            secrets_fingerprint: Arc::new(|| None),
        }
    }

    /// Adds a function that returns a fingerprint of the policy's secret files, including those for
    /// TLS. After a rejected login or an untrusted server certificate, a changed fingerprint
    /// triggers the next dial immediately.
    #[must_use]
    pub fn with_secrets_fingerprint(
        self,
        secrets_fingerprint: impl Fn() -> Option<Fingerprint> + Send + Sync + 'static,
    ) -> Self {
        Self {
            secrets_fingerprint: Arc::new(secrets_fingerprint),
            ..self
        }
    }

    /// Creates a source for a server that needs no authentication.
    pub fn none() -> Self {
        Self::new(|| Ok(RedisCredentials::default()))
    }

    fn get(&self) -> Result<RedisCredentials, RedisBackendError> {
        (self.read)()
    }
}

impl TlsSource {
    /// Creates a source from a function, whose errors should have the category
    /// [`Tls`](pawl_lock::backend::ErrorCategory::Tls).
    pub fn new(
        source: impl Fn() -> Result<Arc<rustls::ClientConfig>, RedisBackendError>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        Self(Arc::new(source))
    }

    fn get(&self) -> Result<Arc<rustls::ClientConfig>, RedisBackendError> {
        (self.0)()
    }
}

/// Where a server listens.
#[derive(Clone, Debug)]
pub enum ServerAddress {
    /// A TCP host and port.
    Tcp {
        /// The server's DNS name or IP address. With TLS, its certificate must be valid for this
        /// name.
        host: String,
        /// The TCP port, usually 6379.
        port: u16,
    },
    /// The path of a Unix socket.
    Unix(PathBuf),
    /// The current primary, which is looked up at these Sentinels for each new connection.
    SentinelPrimary(Arc<SentinelClient>),
}

/// A server's address and the settings for connecting to it.
#[derive(Clone)]
pub struct RedisEndpoint {
    /// Where the server listens.
    pub address: ServerAddress,
    /// The number of the database to select.
    pub database: i64,
    /// The TLS configuration, or `None` for plain text.
    pub tls: Option<TlsSource>,
    /// The credentials with which the sidecar logs in.
    pub credentials: CredentialsSource,
    /// The timeout for dialing, including TLS and authentication.
    pub connect_timeout: Duration,
    /// The kind of server that is expected at this address.
    pub kind: ServerKind,
    /// Whether the server must refuse every script that writes.
    pub is_read_only: bool,
}

/// A kind of server that speaks the Redis protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ServerKind {
    /// A server that serves all keys.
    #[default]
    Standalone,
    /// A server that serves some hash slots of a Redis Cluster.
    ClusterNode,
    /// A server that monitors other servers and stores no keys.
    Sentinel,
}

impl RedisEndpoint {
    /// Returns the server's name for logs and error messages.
    pub fn name(&self) -> String {
        self.address.name()
    }
}

impl ServerAddress {
    /// Formats the address for logs and error messages.
    pub fn name(&self) -> String {
        match self {
            Self::Tcp { host, port } if host.contains(':') => format!("[{host}]:{port}"),
            Self::Tcp { host, port } => format!("{host}:{port}"),
            Self::Unix(path) => path.display().to_string(),
            Self::SentinelPrimary(sentinels) => sentinels.name().to_owned(),
        }
    }
}

/// A Pub/Sub subscription, which is restored on each new connection.
#[derive(Clone)]
pub struct ChannelSubscription {
    /// The name of the channel to subscribe to.
    pub channel: String,
    /// Called for each event. It runs in the connection's task, so it must not block.
    pub notify: Arc<dyn Fn(SubscriptionEvent<'_>) + Send + Sync>,
}

/// An event of a [`ChannelSubscription`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SubscriptionEvent<'a> {
    /// The payload of a message that was published to the channel.
    Message(&'a [u8]),
    /// The subscription was restored on a new connection, so messages may have been lost.
    Resubscribed,
}
