//! The connection manager for a Redis endpoint, and its dialer.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use pawl_kit::secrets::Fingerprint;
use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory},
};
use redis::Cmd;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    ChannelSubscription, RedisConnection, RedisEndpoint, RedisSocket, SentinelClient,
    ServerAddress, ServerKind, SubscriptionEvent, dial::connect,
};
use crate::{
    connection::{
        manager::{self, ConnectionLabel, Dialer},
        response_timeout::ResponseTimeout,
    },
    redis::errors::RedisBackendError,
};

/// How often a dial that takes long checks that its server is still the Sentinels' primary.
const PRIMARY_RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Manages at most one connection to a Redis server.
pub type RedisConnectionManager = manager::ConnectionManager<RedisDialer>;

/// Dials an endpoint. For Sentinels, it looks up the primary first.
pub struct RedisDialer {
    endpoint: RedisEndpoint,
    subscription: Option<ChannelSubscription>,
    has_connected: AtomicBool,
    response_timeout: Arc<ResponseTimeout>,
}

impl RedisConnectionManager {
    /// Creates a manager that connects on its first call.
    pub fn new(endpoint: RedisEndpoint, subscription: Option<ChannelSubscription>) -> Self {
        let response_timeout = Arc::default();
        let dialer = RedisDialer {
            endpoint,
            subscription,
            has_connected: AtomicBool::new(false),
            response_timeout: Arc::clone(&response_timeout),
        };
        Self::with_dialer(dialer, response_timeout)
    }

    /// Returns the endpoint that this manager dials.
    pub fn endpoint(&self) -> &RedisEndpoint {
        &self.dialer().endpoint
    }
}

impl RedisEndpoint {
    /// Opens a connection that no manager maintains, without a timeout. The address must not be
    /// that of Sentinels.
    pub(in crate::redis) async fn connect_once(&self) -> Result<RedisConnection, BackendError> {
        let closed = CancellationToken::new();
        let socket = connect(self, None, &closed).await?;
        let label = ConnectionLabel::next(RedisDialer::SERVER);
        Ok(RedisConnection::new(socket, label, &closed))
    }
}

impl RedisDialer {
    /// Returns how long the next dial may take. That never grows for a node of a Cluster, because
    /// only a failed dial makes a call look for the node that has replaced it.
    fn dial_timeout(&self) -> Duration {
        let initial = self.endpoint.connect_timeout;
        if self.endpoint.tls.is_some() && self.endpoint.kind == ServerKind::Standalone {
            self.response_timeout.for_tls_dial(initial, Instant::now())
        } else {
            initial
        }
    }
}

impl Dialer for RedisDialer {
    type Connection = RedisSocket;

    const SERVER: &'static str = "redis";

    fn secrets_fingerprint(&self) -> Option<Fingerprint> {
        (self.endpoint.credentials.secrets_fingerprint)()
    }

    async fn dial(
        &self,
        _: usize,
        closed: &CancellationToken,
    ) -> Result<RedisSocket, BackendError> {
        let endpoint = &RedisEndpoint {
            connect_timeout: self.dial_timeout(),
            ..self.endpoint.clone()
        };
        let is_reconnect = self.has_connected.load(Ordering::Relaxed);
        let is_muted = Arc::new(AtomicBool::new(is_reconnect));
        let subscription = self.subscription.clone();
        let subscription = subscription.map(|it| it.muted_while(Arc::clone(&is_muted)));
        let subscription = subscription.as_ref();

        let dialed = async {
            match &endpoint.address {
                ServerAddress::Tcp { .. } | ServerAddress::Unix(_) => {
                    connect(endpoint, subscription, closed).await
                }
                ServerAddress::SentinelPrimary(sentinels) => {
                    connect_to_primary(sentinels, endpoint, subscription, closed).await
                }
            }
        };
        let timeout_error = |_| {
            let message = format!("the Redis server {} is not responding", endpoint.name());
            BackendError::not_applied(ErrorCategory::Connection, message)
        };
        let dialed = timeout(endpoint.connect_timeout, dialed).await;
        let socket = dialed.map_err(timeout_error)??;
        tracing::debug!(server = %socket.server_name, "connected to the Redis server");

        // No message may precede the news that others were lost, or a forged handover could take
        // the place of a lost one.
        self.has_connected.store(true, Ordering::Relaxed);
        if is_reconnect && let Some(subscription) = &self.subscription {
            (subscription.notify)(SubscriptionEvent::Resubscribed);
        }
        is_muted.store(false, Ordering::Relaxed);

        Ok(socket)
    }

    fn is_outdated(&self, socket: &RedisSocket) -> bool {
        let ServerAddress::SentinelPrimary(sentinels) = &self.endpoint.address else {
            return false;
        };
        sentinels.contact_period() != socket.contact_period
    }

    async fn probe(connection: &RedisConnection) -> bool {
        connection.call(Cmd::new().arg("TIME")).await.is_ok()
    }
}

impl ChannelSubscription {
    /// Returns a subscription that drops its events while `is_muted` is set.
    fn muted_while(self, is_muted: Arc<AtomicBool>) -> Self {
        let Self { channel, notify } = self;
        Self {
            channel,
            notify: Arc::new(move |event| {
                if !is_muted.load(Ordering::Relaxed) {
                    notify(event);
                }
            }),
        }
    }
}

/// Connects to the primary that the Sentinels report.
async fn connect_to_primary(
    sentinels: &SentinelClient,
    endpoint: &RedisEndpoint,
    subscription: Option<&ChannelSubscription>,
    closed: &CancellationToken,
) -> Result<RedisSocket, RedisBackendError> {
    let found = sentinels.find_primary().await?;
    let endpoint = RedisEndpoint {
        address: found.address,
        ..endpoint.clone()
    };
    let mut connection = tokio::select! {
        connection = connect(&endpoint, subscription, closed) => connection?,
        () = wait_until_replaced(sentinels, &endpoint.address, &found.run_id) => {
            let message = format!("the Sentinels have replaced the primary {}", endpoint.name());
            return Err(RedisBackendError::new(ErrorCategory::Unavailable, CallOutcome::NotApplied, message));
        }
    };

    // During a failover, a Sentinel may still report the old primary after it has become a replica.
    if !connection.is_primary().await {
        return Err(RedisBackendError::new(
            ErrorCategory::Unavailable,
            CallOutcome::NotApplied,
            format!(
                "the Sentinels report {} as the primary for {}, but it is a replica: a failover \
                 is in progress",
                endpoint.name(),
                sentinels.name()
            ),
        ));
    }

    connection.contact_period = found.contact_period;
    Ok(connection)
}

/// Waits until the Sentinels report another primary. Cancel safe.
async fn wait_until_replaced(sentinels: &SentinelClient, primary: &ServerAddress, run_id: &str) {
    loop {
        sleep(PRIMARY_RECHECK_INTERVAL).await;
        drop(sentinels.find_primary().await);
        if !sentinels.is_primary(&primary.name(), run_id) {
            return;
        }
    }
}
