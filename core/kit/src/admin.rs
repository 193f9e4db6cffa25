//! The admin server, which serves `/livez`, `/readyz`, `/metrics` and `/status`. It is read-only
//! and offers no lock operations, so it is safe to listen on every address of the pod.
//!
//! # Limits
//! The server speaks HTTP/1.1 without keep-alive, so each connection carries one request. When
//! [`MAX_CONNECTIONS`] are open, a new connection [closes another](crate::connections), so that no
//! client can block the kubelet's probes. A request head must arrive within five seconds and fit in
//! 16 KiB. A connection is closed after ten seconds.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use http::Request;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus::Registry;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};

use crate::connections::ConnectionSet;
use crate::listen::listen;

mod handlers;
mod readiness;

pub use readiness::{HealthConcern, Readiness, ReadinessLatch};

/// The maximum number of open connections.
pub const MAX_CONNECTIONS: usize = 64;

const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_HEADERS: usize = 64;
const MAX_HEAD_BYTES: usize = 16 * 1024;

/// How long in-flight requests may take to finish after shutdown begins.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(200);

/// How long to pause after a failed `accept`, which usually means that file descriptors ran out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Produces the body of `/status`. It is called for each request by the task that runs the server,
/// so it need not be `Send`, and must not block. It is implemented for closures.
pub trait StatusSource {
    /// Returns the daemon's state as JSON. It must not contain secrets or lease ids.
    fn status(&self) -> Value;
}

impl<F: Fn() -> Value> StatusSource for F {
    fn status(&self) -> Value {
        self()
    }
}

/// The channel on which a connection requests the status from the server's task.
type StatusRequests = mpsc::Sender<oneshot::Sender<Value>>;

/// The data that `/readyz` and `/metrics` expose. Cheap to clone.
#[derive(Clone)]
pub struct AdminState {
    readiness: Readiness,
    registry: Registry,
}

impl AdminState {
    /// Combines the sources of `/readyz` and `/metrics`.
    pub fn new(readiness: Readiness, registry: Registry) -> Self {
        Self {
            readiness,
            registry,
        }
    }
}

impl std::fmt::Debug for AdminState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AdminState")
            .field("readiness", &self.readiness)
            .finish_non_exhaustive()
    }
}

/// An admin server that is bound to its address. It serves no request until [`AdminServer::run`] is
/// called.
#[derive(Debug)]
pub struct AdminServer {
    listener: TcpListener,
    address: SocketAddr,
    admin: AdminState,
}

impl AdminServer {
    /// Binds to `address`. With port 0 the system chooses a port (see [`AdminServer::local_addr`]).
    /// `[::]` means every IPv4 and IPv6 address (see [`listen`]).
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub fn bind(address: SocketAddr, admin: AdminState) -> io::Result<Self> {
        let listener = listen(address)?;
        let address = listener.local_addr()?;

        Ok(Self {
            listener,
            address,
            admin,
        })
    }

    /// Returns the bound address, including the port that the system chose.
    pub const fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Serves until `shutdown` completes, then gives in-flight requests 200 ms to finish. No task
    /// outlives this call.
    ///
    /// Shut this server down last, so that probes and scrapes still succeed while the daemon
    /// drains.
    pub async fn run(self, status: impl StatusSource, shutdown: impl Future<Output = ()>) {
        let (sender, mut requests): (StatusRequests, _) = mpsc::channel(MAX_CONNECTIONS);
        let respond = async move {
            while let Some(response) = requests.recv().await {
                // Sending fails only if the connection has ended.
                drop(response.send(status.status()));
            }
        };

        tokio::join!(self.accept_connections(sender, shutdown), respond);
    }

    async fn accept_connections(self, status: StatusRequests, shutdown: impl Future<Output = ()>) {
        let mut connections = ConnectionSet::new(MAX_CONNECTIONS);
        let mut shutdown = pin!(shutdown);

        loop {
            let accepted = tokio::select! {
                biased;
                () = &mut shutdown => break,
                accepted = self.listener.accept() => accepted,
            };

            match accepted {
                Ok((stream, peer)) => {
                    let serve = serve_connection(stream, self.admin.clone(), status.clone());
                    connections.serve(peer.ip(), serve).await;
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept an admin connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }

        drop(self.listener);
        connections.close(SHUTDOWN_GRACE).await;
    }
}

/// Serves one connection. Errors are caused by the client and affect only this connection, so they
/// are logged at debug level.
async fn serve_connection(stream: TcpStream, admin: AdminState, status: StatusRequests) {
    let (admin, status) = (&admin, &status);
    let service = service_fn(move |request: Request<hyper::body::Incoming>| async move {
        let response = admin.handle(request.method(), request.uri().path(), status);
        Ok::<_, Infallible>(response.await)
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_headers(MAX_HEADERS)
        .max_buf_size(MAX_HEAD_BYTES)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);

    match tokio::time::timeout(CONNECTION_TIMEOUT, connection).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "an admin connection failed"),
        Err(_) => tracing::debug!("an admin connection timed out"),
    }
}

#[cfg(test)]
mod tests;
