//! The connection manager for a Redis endpoint, and its dialer.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use pawl_kit::secrets::Fingerprint;
use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory},
};
use redis::Cmd;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{Address, Connection, Endpoint, Notice, Sentinels, Socket, Subscription, dial::reach};
use crate::{
    connection::{manager, manager::Dialer},
    redis::errors::Failure,
};

/// Manages at most one connection to a Redis server.
pub type Link = manager::ConnectionManager<Dialler>;

/// Dials an endpoint within its `connect_timeout`. For Sentinels, it looks up the primary first.
pub struct Dialler {
    endpoint: Endpoint,
    subscription: Option<Subscription>,
    was_up: AtomicBool,
}

impl Link {
    /// Creates a manager that connects on its first call.
    pub fn new(endpoint: Endpoint, subscription: Option<Subscription>) -> Self {
        let dialler = Dialler {
            endpoint,
            subscription,
            was_up: AtomicBool::new(false),
        };
        Self::to(dialler, Arc::default())
    }

    /// Returns the endpoint that this manager dials.
    pub fn endpoint(&self) -> &Endpoint {
        &self.dial().endpoint
    }
}

impl Dialer for Dialler {
    type Connection = Socket;

    fn files(&self) -> Option<Fingerprint> {
        (self.endpoint.credentials.version)()
    }

    async fn dial(&self, _: usize, left: &CancellationToken) -> Result<Socket, BackendError> {
        let endpoint = &self.endpoint;
        let subscription = self.subscription.as_ref();

        let dialled = async {
            match &endpoint.address {
                Address::Tcp { .. } | Address::Unix(_) => reach(endpoint, subscription, left).await,
                Address::Primary(sentinels) => {
                    reach_primary(sentinels, endpoint, subscription, left).await
                }
            }
        };
        let silent = |_| {
            let message = format!("the Redis server {} does not answer", endpoint.name());
            BackendError::not_applied(ErrorCategory::Connection, message)
        };
        let dialled = timeout(endpoint.connect_timeout, dialled).await;
        let socket = dialled.map_err(silent)??;
        tracing::debug!(server = %socket.server_name, "connected to the Redis server");

        let is_reconnect = self.was_up.swap(true, Ordering::Relaxed);
        if is_reconnect && let Some(subscription) = subscription {
            (subscription.notify)(Notice::Again);
        }

        Ok(socket)
    }

    async fn probe(connection: &Connection) -> bool {
        connection.call(Cmd::new().arg("TIME")).await.is_ok()
    }
}

/// Connects to the primary that the Sentinels report.
async fn reach_primary(
    sentinels: &Sentinels,
    endpoint: &Endpoint,
    subscription: Option<&Subscription>,
    left: &CancellationToken,
) -> Result<Socket, Failure> {
    let endpoint = Endpoint {
        address: sentinels.primary().await?,
        ..endpoint.clone()
    };
    let connection = reach(&endpoint, subscription, left).await?;

    // During a failover, a Sentinel may still report the old primary after it has become a replica.
    if !connection.is_primary().await {
        return Err(Failure::new(
            ErrorCategory::Unavailable,
            CallOutcome::NotApplied,
            format!(
                "the Sentinels name {} as the primary {}, and it is a replica: a failover is under way",
                endpoint.name(),
                sentinels.name()
            ),
        ));
    }

    Ok(connection)
}
