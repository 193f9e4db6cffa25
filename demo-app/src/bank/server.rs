//! The bank's HTTP server. It accepts connections, enforces their limits, and shuts them down
//! gracefully.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::limits::{MAX_CONNECTIONS, READ_TIMEOUT};
use super::{Bank, route};

/// How long pending requests may take to finish during shutdown.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Serves until `stop` is cancelled, and then waits up to [`SHUTDOWN_GRACE_PERIOD`] for pending
/// requests.
pub(super) async fn serve(listener: TcpListener, bank: &Arc<Bank>, stop: &CancellationToken) {
    let mut connections = JoinSet::new();
    // Each request runs in a task of its own rather than in its connection's task. Otherwise a
    // caller that disconnects could abort a request between acquiring a lock and releasing it.
    let requests = TaskTracker::new();

    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => break,
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => accepted,
        };

        match accepted {
            Ok((socket, _)) => {
                let bank = bank.clone();
                let requests = requests.clone();
                connections.spawn(handle_connection(socket, bank, requests, stop.clone()));
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                // The process has probably run out of file descriptors. Waiting avoids a busy loop.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }

    drop(listener);
    requests.close();
    let drained = async {
        while connections.join_next().await.is_some() {}
        requests.wait().await;
    };
    if tokio::time::timeout(SHUTDOWN_GRACE_PERIOD, drained)
        .await
        .is_err()
    {
        tracing::warn!("pending requests were aborted");
    }
}

async fn handle_connection(
    socket: TcpStream,
    bank: Arc<Bank>,
    requests: TaskTracker,
    stop: CancellationToken,
) {
    // A failure here only increases latency.
    let _ = socket.set_nodelay(true);

    let service =
        service_fn(|request| requests.spawn(route::handle_request(bank.clone(), request)));
    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(READ_TIMEOUT)
        .max_headers(64)
        .max_buf_size(16 << 10)
        .serve_connection(TokioIo::new(socket), service);

    let mut serving = pin!(serving);
    let result = tokio::select! {
        result = &mut serving => result,
        () = stop.cancelled() => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "a connection closed with an error");
    }
}
