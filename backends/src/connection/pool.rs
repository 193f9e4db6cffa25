//! Connections to an HTTP server, which a client pools. For a [link](super::link), the client is the connection.
//!
//! A connection carries one request at a time, and TCP detects a dead peer too late. So when a request ends without an answer, all
//! connections of the same age are discarded: the cause (a proxy, a firewall, a node) usually affects all of them. The same holds for an
//! error of the server, because its name may lead to other servers.

use std::{error::Error, time::Duration};

use bytes::Bytes;
use http::Response;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Body;
use hyper_util::{
    client::legacy::{self, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};
use pawl_kit::tls::tls_reason_in;
use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory},
};
use tokio::time::timeout;
use tower::BoxError;

use super::manager::OpenConnection;

/// The limit for a request. The calls for keys have shorter ones; background work has only this one.
const MAX_CALL: Duration = Duration::from_secs(10);
/// The most bytes of an answer. The largest one is a page of a list.
const MAX_ANSWER: usize = 32 << 20;

/// Sends a request with the client of a link, and reads the whole answer. The client is left unless it has proven to work.
pub(crate) async fn exchange<C, B, E>(
    client: &OpenConnection<C>,
    sent: impl Future<Output = Result<Response<B>, E>>,
) -> Result<Response<Bytes>, BoxError>
where
    B: Body<Error: Into<BoxError>>,
    E: Into<BoxError>,
{
    let unproven = client.discard_on_drop();
    let answer = timeout(MAX_CALL, async {
        let (head, body) = sent.await.map_err(Into::into)?.into_parts();
        let body = Limited::new(body, MAX_ANSWER).collect().await?;
        Ok::<_, BoxError>(Response::from_parts(head, body.to_bytes()))
    });
    let answer = answer.await??;
    if !answer.status().is_server_error() {
        unproven.disarm();
    }
    Ok(answer)
}

/// Opens connections that the kernel probes while they are idle.
pub(crate) fn tcp() -> HttpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(Duration::from_secs(2)));
    tcp.set_keepalive(Some(Duration::from_secs(15)));
    tcp.set_keepalive_interval(Some(Duration::from_secs(5)));
    tcp.set_keepalive_retries(Some(3));
    tcp
}

/// Builds a client that keeps some connections for `idle` after their last use.
pub(crate) fn builder(idle: Duration) -> legacy::Builder {
    let mut builder = legacy::Client::builder(TokioExecutor::new());
    builder
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(idle)
        .pool_max_idle_per_host(32);
    builder
}

/// The error itself and its causes.
pub(crate) fn causes<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

/// Converts the error of a request to `server` that got no answer. `explain` gives the remedy for a reason of TLS.
pub(crate) fn unanswered(
    server: &str,
    error: &(dyn Error + 'static),
    explain: fn(&str) -> &'static str,
) -> BackendError {
    let mut of_client = causes(error).filter_map(|cause| cause.downcast_ref::<legacy::Error>());
    let is_connect = of_client.any(legacy::Error::is_connect);
    let outcome = if is_connect {
        CallOutcome::NotApplied
    } else {
        CallOutcome::Unknown
    };
    let cause = causes(error).last().unwrap_or(error);
    let (category, message) = match tls_reason_in(error) {
        Some(reason) => (
            ErrorCategory::Tls,
            format!("{server} {} ({reason})", explain(reason)),
        ),
        None if is_connect => (
            ErrorCategory::Connection,
            format!("{server} cannot be reached: {cause}"),
        ),
        None => (
            ErrorCategory::Connection,
            format!("the connection to {server} broke: {cause}"),
        ),
    };
    BackendError::new(category, outcome, message)
}
