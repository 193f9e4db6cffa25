//! Accepts connections, limits their number and duration, and shuts them down.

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

use super::limits::{MAX_CONNECTIONS, READ_LIMIT};
use super::{Bank, route};

/// How long pending requests may take at shutdown.
const GRACE: Duration = Duration::from_secs(10);

/// Serves until `stop`, then waits up to [`GRACE`] for pending requests.
pub(super) async fn serve(listener: TcpListener, bank: &Arc<Bank>, stop: &CancellationToken) {
    let mut connections = JoinSet::new();
    // Requests run in their own tasks, not in that of their connection, so that a caller that disconnects does not
    // abort one between its lock and its release.
    let requests = TaskTracker::new();
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => break,
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => accepted,
        };
        match accepted {
            Ok((socket, _)) => {
                let (bank, requests) = (bank.clone(), requests.clone());
                connections.spawn(connection(socket, bank, requests, stop.clone()));
            }
            Err(error) => {
                tracing::warn!(%error, "a connection was not accepted");
                // The process has probably run out of file descriptors. Waiting avoids a busy loop.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    drop(listener);
    requests.close();
    let ended = async {
        while connections.join_next().await.is_some() {}
        requests.wait().await;
    };
    if tokio::time::timeout(GRACE, ended).await.is_err() {
        tracing::warn!("pending requests were aborted");
    }
}

async fn connection(
    socket: TcpStream,
    bank: Arc<Bank>,
    requests: TaskTracker,
    stop: CancellationToken,
) {
    // If this fails, only the latency is higher.
    let _ = socket.set_nodelay(true);
    let service = service_fn(|request| requests.spawn(route::answer(bank.clone(), request)));
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(READ_LIMIT)
        .max_headers(64)
        .max_buf_size(16 << 10)
        .serve_connection(TokioIo::new(socket), service);
    let mut served = pin!(served);
    let ended = tokio::select! {
        ended = &mut served => ended,
        () = stop.cancelled() => {
            served.as_mut().graceful_shutdown();
            served.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a connection ended");
    }
}
