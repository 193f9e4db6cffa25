//! Helpers for HTTP clients that pool their connections. The [connection manager](super::manager)
//! treats the whole client as one connection.
//!
//! A pooled connection carries one request at a time, and TCP detects a dead peer too late. So when
//! a request gets no response, the client is discarded with its whole pool: the cause (a proxy, a
//! firewall, a node) usually affects all of its connections. A 5xx response also discards the
//! client, because the host name may resolve to other, healthy servers.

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

/// The timeout of a request. Lock operations have shorter timeouts of their own, but background
/// work has only this one.
const MAX_CALL: Duration = Duration::from_secs(10);
/// The maximum size of a response body. The largest responses are the pages of a listing.
const MAX_ANSWER: usize = 32 << 20;

/// Drives a `request` that was issued on `client`, and reads the whole response.
///
/// The client is discarded if the request fails, times out, is cancelled or gets a 5xx response.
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

/// Creates a connector with TCP keepalive, so that the kernel probes idle connections.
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

/// Returns a builder for clients that keep unused connections open for `idle_timeout`.
pub(crate) fn builder(idle: Duration) -> legacy::Builder {
    let mut builder = legacy::Client::builder(TokioExecutor::new());
    builder
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(idle)
        .pool_max_idle_per_host(32);
    builder
}

/// Iterates over an error and its chain of sources.
pub(crate) fn causes<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

/// Converts the error of a request that got no response from `server`. `explain_tls` maps the
/// reason of a TLS failure to advice for the user.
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
