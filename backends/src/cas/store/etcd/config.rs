//! The configuration of the backend.

use std::{sync::Arc, time::Duration};

use pawl_kit::clock::Clock;
use pawl_lock::Ttl;

use crate::{Login, Scope, ValueSource, connection::backoff::FilesVersion};

/// The configuration of a [`super::Etcd`].
#[derive(Clone)]
pub struct EtcdConfig {
    /// Client URLs of the members of one cluster: `http://host:port` or `https://host:port`.
    pub endpoints: Vec<String>,
    /// The login, read before each connection; `None` if there is no authentication.
    pub login: ValueSource<Option<Login>>,
    /// TLS for `https://` endpoints, read before each connection.
    pub tls: Option<ValueSource<Arc<rustls::ClientConfig>>>,
    /// The version of the policy's secret files. While the login or a certificate is refused, another version causes the next attempt
    /// at once.
    pub files: FilesVersion,
    /// The scope that separates the keys of this policy from those of others.
    pub scope: Scope,
    /// The longest ttl that the policy allows. After a restore of the cluster nothing is granted for this time.
    pub max_ttl: Ttl,
    /// How long the records of unused keys stay at least.
    pub unused_after: Duration,
    /// The clock.
    pub clock: Clock,
}

impl EtcdConfig {
    /// A configuration without login and TLS.
    pub fn new(endpoints: Vec<String>, scope: Scope, clock: Clock) -> Self {
        Self {
            endpoints,
            login: Arc::new(|| Ok(None)),
            tls: None,
            files: Arc::new(|| None),
            scope,
            max_ttl: Ttl::MAX,
            unused_after: Duration::from_mins(2),
            clock,
        }
    }
}
