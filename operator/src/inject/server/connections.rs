//! The open connections of the webhook.

use std::{convert::Infallible, sync::Arc, time::Duration};

use hyper::{rt::Executor, service::service_fn};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::{conn::auto, graceful::GracefulShutdown},
};
use parking_lot::Mutex;
use tokio::{net::TcpStream, task::JoinSet, time::timeout};
use tokio_rustls::Accept;

use super::{DRAIN_TIMEOUT, MAX_STREAMS, TIMEOUT, Webhook};

const MAX_HEADERS: usize = 64;
const MAX_HEAD_BYTES: u32 = 16 * 1024;
/// How often a silent HTTP/2 connection is probed.
const PING_INTERVAL: Duration = Duration::from_secs(20);
/// How long an HTTP/1.1 connection may be idle: longer than API servers keep theirs (90 s), because a review that arrives
/// while the connection is closed fails.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a new connection waits at the limit for another one to end by itself.
const ROOM_TIMEOUT: Duration = Duration::from_secs(1);

/// One task for each connection.
#[derive(Default)]
pub(super) struct Connections {
    tasks: JoinSet<()>,
    graceful: GracefulShutdown,
}

impl Connections {
    /// Returns when fewer than `most` connections are open.
    pub(super) async fn make_room(&mut self, most: usize) {
        while self.tasks.try_join_next().is_some() {}
        let is_full = self.tasks.len() >= most;
        if is_full && timeout(ROOM_TIMEOUT, self.tasks.join_next()).await.is_err() {
            tracing::warn!(most, "the webhook has too many connections, closing them");
            self.close().await;
        }
    }

    /// Serves a connection. Errors are caused by the peer: they are logged at debug level and end only this connection.
    pub(super) fn serve(&mut self, handshake: Accept<TcpStream>, webhook: Arc<Webhook>) {
        let watcher = self.graceful.watcher();
        self.tasks.spawn(async move {
            let stream = match timeout(TIMEOUT, handshake).await {
                Ok(Ok(stream)) => stream,
                Ok(Err(error)) => return tracing::debug!(%error, "a handshake failed"),
                Err(_) => return tracing::debug!("a handshake took too long"),
            };
            let builder = builder(stream.get_ref().1.alpn_protocol() == Some(b"h2"));
            let service = service_fn(move |request| {
                let webhook = Arc::clone(&webhook);
                async move { Ok::<_, Infallible>(webhook.answer(request).await) }
            });
            let connection = builder.serve_connection(TokioIo::new(stream), service);
            if let Err(error) = watcher.watch(connection).await {
                tracing::debug!(%error, "a connection failed");
            }
        });
    }

    /// Closes each connection after its pending reviews, or after [`DRAIN_TIMEOUT`].
    pub(super) async fn close(&mut self) {
        let closed = std::mem::take(&mut self.graceful).shutdown();
        if timeout(DRAIN_TIMEOUT, closed).await.is_err() {
            tracing::warn!("connections of the webhook did not end in time");
        }
        self.tasks.shutdown().await;
    }
}

/// Uses the protocol that the handshake negotiated. Detecting it from the first bytes would have no timeout.
fn builder(is_h2: bool) -> auto::Builder<Streams> {
    let mut builder = auto::Builder::new(Streams::default());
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
        .keep_alive_timeout(TIMEOUT);
    if is_h2 {
        builder.http2_only()
    } else {
        builder.http1_only()
    }
}

/// The requests of an HTTP/2 connection. They end with it, so that no task is detached.
#[derive(Clone, Default)]
struct Streams(Arc<Mutex<JoinSet<()>>>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Streams {
    fn execute(&self, stream: F) {
        let mut all = self.0.lock();
        while all.try_join_next().is_some() {}
        all.spawn(stream);
    }
}
