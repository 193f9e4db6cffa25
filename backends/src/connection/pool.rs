//! Helpers for HTTP clients that pool their connections. The [connection manager](super::manager)
//! treats the whole client as one connection.
//!
//! A pooled connection carries one request at a time, and TCP detects a dead peer too late. So if a
//! request fails or hangs, and no other request has succeeded in the meantime, the client is
//! discarded with its whole pool: the cause (a proxy, a firewall, a node) usually affects all of
//! its connections. A 5xx response counts as a failure, because the host name may resolve to other,
//! healthy servers. While other requests succeed, only the failed request's connection is closed.

use std::{error::Error, time::Duration};

use bytes::Bytes;
use http::Response;
use hyper::body::Body;
use hyper_util::{
    client::legacy::{self, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};
use pawl_kit::{body::read_body, tls::find_tls_reason};
use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory},
    slot::MAX_CALL_TIMEOUT,
};
use tokio::time::{Instant, timeout};
use tower::BoxError;

use super::{
    dns::{HttpResolver, LookupError},
    manager::OpenConnection,
    response_timeout::MIN_TIMEOUT,
};

/// Decides, when it is dropped, whether the way in which a request ended discards its client.
struct RequestGuard<'a, C> {
    client: &'a OpenConnection<C>,
    sent_at: Instant,
    /// Whether the server responded properly, or `None` if the request was cancelled.
    is_success: Option<bool>,
}

impl<C> Drop for RequestGuard<'_, C> {
    fn drop(&mut self) {
        let has_hung = self.sent_at.elapsed() >= MIN_TIMEOUT;
        match self.is_success {
            Some(true) => self.client.record_activity(),
            // A request that is cancelled early says nothing about the connections.
            None if !has_hung => {}
            _ if !self.client.was_active_since(self.sent_at) => self.client.discard(),
            _ if has_hung => self.client.record_hung_request(self.sent_at),
            _ => {}
        }
    }
}

/// Drives a `request` that was issued on `client`, and reads a response body of at most
/// `max_bytes`. The [module documentation](self) says when this discards the client.
pub(crate) async fn complete_request<C, B, E>(
    client: &OpenConnection<C>,
    request: impl Future<Output = Result<Response<B>, E>>,
    max_bytes: usize,
) -> Result<Response<Bytes>, BoxError>
where
    B: Body<Data = Bytes, Error: Into<BoxError>>,
    E: Into<BoxError>,
{
    let mut guard = RequestGuard {
        client,
        sent_at: Instant::now(),
        is_success: None,
    };

    // Lock operations have timeouts of their own, but background work has only this one.
    let response = timeout(MAX_CALL_TIMEOUT, async {
        let (head, body) = request.await.map_err(Into::into)?.into_parts();
        let body = read_body(body, max_bytes).await?;
        Ok::<_, BoxError>(Response::from_parts(head, body))
    });
    let response = response.await.unwrap_or_else(|elapsed| Err(elapsed.into()));

    let status = response.as_ref().map(Response::status);
    guard.is_success = Some(status.is_ok_and(|status| !status.is_server_error()));
    response
}

/// Creates a connector with TCP keepalive, so that the kernel probes idle connections.
pub(crate) fn tcp_connector(resolver: HttpResolver) -> HttpConnector<HttpResolver> {
    let mut connector = HttpConnector::new_with_resolver(resolver);
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(Duration::from_secs(2)));
    connector.set_keepalive(Some(Duration::from_secs(15)));
    connector.set_keepalive_interval(Some(Duration::from_secs(5)));
    connector.set_keepalive_retries(Some(3));
    connector
}

/// Returns a builder for clients that keep unused connections open for `idle_timeout`.
pub(crate) fn client_builder(idle_timeout: Duration) -> legacy::Builder {
    let mut builder = legacy::Client::builder(TokioExecutor::new());
    builder
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(idle_timeout)
        .pool_max_idle_per_host(32);
    builder
}

/// Iterates over an error and its chain of sources.
pub(crate) fn error_chain<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

/// Converts the error of a request that got no response from `server`. `explain_tls` maps the
/// reason of a TLS failure to advice for the user.
pub(crate) fn transport_error(
    server: &str,
    error: &(dyn Error + 'static),
    explain_tls: fn(&str) -> &'static str,
) -> BackendError {
    if let Some(error) = error_chain(error).find_map(|cause| cause.downcast_ref::<LookupError>()) {
        return error.into();
    }

    let mut client_errors =
        error_chain(error).filter_map(|cause| cause.downcast_ref::<legacy::Error>());
    let is_connect_error = client_errors.any(legacy::Error::is_connect);
    let outcome = if is_connect_error {
        CallOutcome::NotApplied
    } else {
        CallOutcome::Unknown
    };

    let root_cause = error_chain(error).last().unwrap_or(error);
    let (category, message) = match find_tls_reason(error) {
        Some(reason) => (
            ErrorCategory::Tls,
            format!("{server} {} ({reason})", explain_tls(reason)),
        ),
        None if is_connect_error => (
            ErrorCategory::Connection,
            format!("{server} cannot be reached: {root_cause}"),
        ),
        None => (
            ErrorCategory::Connection,
            format!("lost the connection to {server}: {root_cause}"),
        ),
    };

    BackendError::new(category, outcome, message)
}

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, future::pending};

    use http_body_util::Empty;
    use tokio::time::sleep;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::connection::manager::ConnectionLabel;

    type TestResponse = Result<Response<Empty<Bytes>>, Infallible>;

    /// Sends a request that gets no response, and cancels it after `delay`.
    async fn cancel_after(client: &OpenConnection<()>, delay: Duration) {
        let request = complete_request(client, pending::<TestResponse>(), 0);
        assert!(timeout(delay, request).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_request_discards_the_pool_only_if_nothing_responds() {
        let client =
            OpenConnection::new((), ConnectionLabel::next("test"), &CancellationToken::new());

        cancel_after(&client, MIN_TIMEOUT / 2).await;
        assert!(client.is_in_use());

        let succeeding = complete_request(
            &client,
            async {
                sleep(Duration::from_secs(1)).await;
                TestResponse::Ok(Response::new(Empty::new()))
            },
            0,
        );
        let ((), response) =
            tokio::join!(cancel_after(&client, Duration::from_secs(2)), succeeding);
        assert!(response.is_ok() && client.is_in_use());

        cancel_after(&client, Duration::from_secs(2)).await;
        assert!(!client.is_in_use());
    }
}
