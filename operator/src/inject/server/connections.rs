//! Serves, limits and closes the webhook's connections.

use std::{convert::Infallible, sync::Arc, time::Duration};

use hyper::{rt::Executor, service::service_fn};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::{conn::auto, graceful::GracefulShutdown},
};
use parking_lot::Mutex;
use tokio::{net::TcpStream, task::JoinSet, time::timeout};
use tokio_rustls::Accept;

use super::{DRAIN_TIMEOUT, MAX_STREAMS, READ_TIMEOUT, WebhookServer};

const MAX_HEADERS: usize = 64;
/// The maximum size of a request line and its headers.
const MAX_HEAD_BYTES: u32 = 16 * 1024;
/// How often an idle HTTP/2 connection is pinged.
const PING_INTERVAL: Duration = Duration::from_secs(20);
/// How long an HTTP/1.1 connection may be idle. This exceeds the 90 s for which API servers keep
/// idle connections, because a review fails if it arrives just as the webhook closes the
/// connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a new connection waits for another one to close when the limit is reached.
const CAPACITY_TIMEOUT: Duration = Duration::from_secs(1);

/// The open connections, each of which is served by its own task.
#[derive(Default)]
pub(super) struct ConnectionSet {
    tasks: JoinSet<()>,
    graceful: GracefulShutdown,
}

impl ConnectionSet {
    /// Waits until fewer than `max_connections` are open. If none closes within
    /// [`CAPACITY_TIMEOUT`], closes all of them.
    pub(super) async fn ensure_capacity(&mut self, max_connections: usize) {
        // Remove the tasks of connections that have already closed.
        while self.tasks.try_join_next().is_some() {}

        let is_full = self.tasks.len() >= max_connections;
        if is_full
            && timeout(CAPACITY_TIMEOUT, self.tasks.join_next())
                .await
                .is_err()
        {
            tracing::warn!(
                max_connections,
                "the webhook has too many connections, closing them"
            );
            self.close_all().await;
        }
    }

    /// Spawns a task that serves a connection. Errors are caused by the peer, so they are only
    /// logged at debug level, and close only this connection.
    pub(super) fn serve(&mut self, handshake: Accept<TcpStream>, webhook: Arc<WebhookServer>) {
        let watcher = self.graceful.watcher();
        self.tasks.spawn(async move {
            let stream = match timeout(READ_TIMEOUT, handshake).await {
                Ok(Ok(stream)) => stream,
                Ok(Err(error)) => return tracing::debug!(%error, "TLS handshake failed"),
                Err(_) => return tracing::debug!("TLS handshake timed out"),
            };

            let (_, tls) = stream.get_ref();
            let is_h2 = tls.alpn_protocol() == Some(b"h2");
            let builder = connection_builder(is_h2);
            let service = service_fn(move |request| {
                let webhook = Arc::clone(&webhook);
                async move { Ok::<_, Infallible>(webhook.handle_request(request).await) }
            });

            let connection = builder.serve_connection(TokioIo::new(stream), service);
            if let Err(error) = watcher.watch(connection).await {
                tracing::debug!(%error, "webhook connection failed");
            }
        });
    }

    /// Closes each connection once its pending reviews have finished, or after [`DRAIN_TIMEOUT`] at
    /// the latest.
    pub(super) async fn close_all(&mut self) {
        let closed = std::mem::take(&mut self.graceful).shutdown();
        if timeout(DRAIN_TIMEOUT, closed).await.is_err() {
            tracing::warn!("webhook connections did not drain in time");
        }
        self.tasks.shutdown().await;
    }
}

/// Configures a connection for the protocol that the TLS handshake negotiated. Hyper could detect
/// the protocol from the first bytes instead, but that has no timeout.
fn connection_builder(is_h2: bool) -> auto::Builder<StreamExecutor> {
    let mut builder = auto::Builder::new(StreamExecutor::default());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_headers(MAX_HEADERS)
        .max_buf_size(MAX_HEAD_BYTES as usize);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(MAX_HEAD_BYTES)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(READ_TIMEOUT);

    if is_h2 {
        builder.http2_only()
    } else {
        builder.http1_only()
    }
}

/// Runs the requests of an HTTP/2 connection as tasks that are aborted with the connection
/// (invariant: Owned tasks).
#[derive(Clone, Default)]
struct StreamExecutor(Arc<Mutex<JoinSet<()>>>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let mut tasks = self.0.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(stream);
    }
}
