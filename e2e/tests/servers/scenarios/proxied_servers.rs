//! The conformance suite's view of servers that store lock records durably. Sidecars reach them
//! through proxies, which can cut their connections.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use pawl_backends::{Participant, Scope};
use pawl_e2e::{
    conformance::{ServerCapabilities, TestServer, run_blocking},
    server::{background, proxy::TcpProxy},
};
use pawl_lock::Backend;

/// One or more running servers of a backend.
pub(crate) trait Deployment: Send + Sync + 'static {
    /// See [`ServerCapabilities::max_expiry_delay`]. Another sidecar must see the hold unchanged
    /// for a whole ttl, counted from its first read and not from the last renewal.
    const MAX_EXPIRY_DELAY: Duration;
    /// See [`TestServer::sends_notifications`].
    const SENDS_NOTIFICATIONS: bool = true;

    /// Returns the ports that clients connect to, each of which gets a proxy.
    fn client_ports(&self) -> Vec<u16>;

    /// Creates the backend of a new sidecar, which reaches the servers at `ports`.
    fn open(&self, ports: &[u16], scope: &Scope, participant: Participant) -> Arc<dyn Backend>;

    fn pause_all(&self);

    fn resume_all(&self);

    /// Kills all servers, and blocks until they have restarted with their data.
    fn restart_all(&self);
}

/// Starts a proxy in front of each of the servers.
pub(crate) fn behind_proxies(servers: impl Deployment) -> Arc<dyn TestServer> {
    let ports = servers.client_ports().into_iter();
    Arc::new(ProxiedServers {
        proxies: ports.map(background::start_proxy).collect(),
        servers: Arc::new(servers),
    })
}

struct ProxiedServers<T> {
    proxies: Vec<TcpProxy>,
    servers: Arc<T>,
}

impl<T: Deployment> TestServer for ProxiedServers<T> {
    fn connect<'a>(
        &'a self,
        scope: &'a Scope,
        participant: Participant,
    ) -> BoxFuture<'a, Arc<dyn Backend>> {
        let ports: Vec<_> = self.proxies.iter().map(TcpProxy::port).collect();
        let backend = self.servers.open(&ports, scope, participant);
        Box::pin(async { backend })
    }

    fn capabilities(&self) -> ServerCapabilities {
        ServerCapabilities {
            holds_expire: true,
            max_expiry_delay: T::MAX_EXPIRY_DELAY,
            can_pause: true,
            can_restart: true,
            survives_restart: true,
            can_cut_connections: true,
        }
    }

    fn sends_notifications(&self) -> bool {
        T::SENDS_NOTIFICATIONS
    }

    fn pause(&self) {
        self.servers.pause_all();
    }

    fn resume(&self) {
        self.servers.resume_all();
    }

    fn restart(&self) -> BoxFuture<'_, ()> {
        let servers = Arc::clone(&self.servers);
        run_blocking(move || servers.restart_all())
    }

    fn cut_connections(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.proxies.iter().for_each(TcpProxy::close_connections) })
    }
}
