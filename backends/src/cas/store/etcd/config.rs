//! Configuration of the etcd backend.

use std::{sync::Arc, time::Duration};

use pawl_kit::clock::Clock;
use pawl_lock::Ttl;

use crate::{Login, Participant, Scope, ValueSource, connection::backoff::FingerprintSource};

/// The configuration of an [`Etcd`](super::Etcd) backend.
#[derive(Clone)]
pub struct EtcdConfig {
    /// The client URLs of the cluster's members, as `http://host:port` or `https://host:port`.
    pub endpoints: Vec<String>,
    /// The credentials, which are read again for each login. `None` disables authentication.
    pub login: ValueSource<Option<Login>>,
    /// The TLS settings for `https://` endpoints, which are read again for each connection.
    pub tls: Option<ValueSource<Arc<rustls::ClientConfig>>>,
    /// Returns a fingerprint of the policy's secret files. While the server rejects the credentials
    /// or a certificate, a change of the fingerprint triggers an immediate reconnect.
    pub secrets_fingerprint: FingerprintSource,
    /// The scope that separates the keys of this policy from those of others.
    pub scope: Scope,
    /// The sidecar that the backend is opened for.
    pub participant: Participant,
    /// The maximum ttl that the policy allows. After the cluster is restored, nothing is granted
    /// for this long.
    pub max_ttl: Ttl,
    /// The minimum time for which the record of an unused key is kept.
    pub unused_after: Duration,
    /// The local clock, which times the recovery pause and is compared with the server's.
    pub clock: Clock,
}

impl EtcdConfig {
    /// Creates a configuration without authentication or TLS.
    pub fn new(endpoints: Vec<String>, scope: Scope, clock: Clock) -> Self {
        Self {
            endpoints,
            login: Arc::new(|| Ok(None)),
            tls: None,
            secrets_fingerprint: Arc::new(|| None),
            scope,
            participant: Participant::default(),
            max_ttl: Ttl::MAX,
            unused_after: Duration::from_mins(2),
            clock,
        }
    }
}
