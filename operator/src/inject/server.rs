//! The HTTPS server of the webhook.
//!
//! # Limits
//! - At most [`MAX_CONNECTIONS`] connections are open. If a new one has waited for a second and
//!   none has closed, all of them are closed after their pending reviews, so that idle clients
//!   cannot lock out the API server.
//! - A TLS handshake and a request body may each take [`READ_TIMEOUT`].
//! - A body has at most [`MAX_BODY_BYTES`].
//! - A connection has at most [`MAX_STREAMS`] concurrent requests.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{
    Method, Request, Response, StatusCode,
    header::{ALLOW, CONTENT_TYPE, HeaderValue},
};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::{Body, Incoming};
use pawl_kit::problem::Problem;
use prometheus::Registry;
use rustls::{ServerConfig, server::ResolvesServerCert};
use tokio::{net::TcpListener, time::timeout};
use tokio_rustls::TlsAcceptor;

use super::{
    WEBHOOK_PATH, WebhookConfig,
    metrics::{ReviewOutcome, WebhookMetrics},
    review::review,
};

mod connections;

use connections::ConnectionSet;

/// The maximum number of open connections. Each API server uses only a few.
pub const MAX_CONNECTIONS: usize = 256;
/// The maximum size of a request body. It is twice the largest pod that an API server stores,
/// because the review of an update also includes the old object.
pub const MAX_BODY_BYTES: usize = 3 * 1024 * 1024;
/// The maximum number of concurrent requests on one HTTP/2 connection.
const MAX_STREAMS: u32 = 128;
/// How long a client may take to complete a handshake, send a body, or acknowledge a ping.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How long pending reviews may take to finish once their connection is being closed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay after a failed accept, which usually means that the system is out of resources.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Builds the webhook's TLS configuration: TLS 1.2 and 1.3 with ring, no client certificates, and
/// HTTP/2 preferred over HTTP/1.1. The server's certificate comes from `resolver`.
pub fn server_config(resolver: Arc<dyn ResolvesServerCert>) -> Arc<ServerConfig> {
    let mut config = ServerConfig::builder_with_provider(pawl_kit::tls::provider())
        .with_safe_default_protocol_versions()
        .expect("ring has cipher suites for TLS 1.2 and 1.3")
        .with_no_client_auth()
        .with_cert_resolver(resolver);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Arc::new(config)
}

/// The HTTPS server that handles admission reviews.
#[derive(Debug)]
pub struct WebhookServer {
    config: WebhookConfig,
    metrics: WebhookMetrics,
    max_connections: usize,
}

impl WebhookServer {
    /// Creates the server and registers its metrics.
    ///
    /// # Errors
    /// Fails if `registry` already has a metric of the same name.
    pub fn new(config: WebhookConfig, registry: &Registry) -> prometheus::Result<Self> {
        Ok(Self {
            config,
            metrics: WebhookMetrics::register(registry)?,
            max_connections: MAX_CONNECTIONS,
        })
    }

    /// Serves connections until `shutdown` completes. It then stops accepting connections, and
    /// gives pending reviews five seconds to finish.
    ///
    /// No task outlives this future, even if it is dropped.
    pub async fn serve(
        self,
        listener: TcpListener,
        tls: Arc<ServerConfig>,
        shutdown: impl Future<Output = ()>,
    ) {
        let mut connections = ConnectionSet::default();
        let tls = TlsAcceptor::from(tls);
        let webhook = Arc::new(self);
        let mut shutdown = pin!(shutdown);

        loop {
            let accepted = tokio::select! {
                biased;
                () = &mut shutdown => break,
                accepted = listener.accept() => accepted,
            };

            match accepted {
                Ok((stream, _)) => {
                    // If this fails, responses may wait for delayed TCP acknowledgements, but still
                    // arrive.
                    let _ = stream.set_nodelay(true);
                    connections.ensure_capacity(webhook.max_connections).await;
                    connections.serve(tls.accept(stream), Arc::clone(&webhook));
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a webhook connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }

        drop(listener);
        connections.close_all().await;
    }

    /// Handles one HTTP request. Errors are turned into problem responses.
    async fn handle_request(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        if request.uri().path() != WEBHOOK_PATH {
            return Problem::new(StatusCode::NOT_FOUND, "not_found", "Not found").to_response();
        }
        if request.method() != Method::POST {
            let title = "Only POST is allowed";
            let problem = Problem::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", title);
            let mut response = problem.to_response();
            let post = HeaderValue::from_static("POST");
            response.headers_mut().insert(ALLOW, post);
            return response;
        }

        let read_and_review = async {
            let result = review(&self.config, &read_body(request).await?).await;
            result.map_err(|error| error.to_problem())
        };
        let (response, outcome) = match read_and_review.await {
            Ok((reply, outcome)) => {
                let mut response = Response::new(Full::from(reply.to_string()));
                let json = HeaderValue::from_static("application/json");
                response.headers_mut().insert(CONTENT_TYPE, json);
                (response, outcome)
            }
            Err(problem) => {
                tracing::debug!(
                    ?problem,
                    "rejected a request that is not an admission review"
                );
                (problem.to_response(), ReviewOutcome::Invalid)
            }
        };

        self.metrics.record(outcome);
        response
    }
}

/// Reads the request body, enforcing its media type, its maximum size and [`READ_TIMEOUT`].
async fn read_body(request: Request<Incoming>) -> Result<Bytes, Problem> {
    let media_type = request
        .headers()
        .get(CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .and_then(|value| value.split(';').next());
    if !media_type.is_some_and(|name| name.trim().eq_ignore_ascii_case("application/json")) {
        let title = "The body must be application/json";
        let status = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        return Err(Problem::new(status, "unsupported_media_type", title));
    }

    let too_large = || {
        let title = "The body is larger than 3 MiB";
        Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", title)
    };
    if request.body().size_hint().lower() > MAX_BODY_BYTES as u64 {
        return Err(too_large());
    }

    let body = Limited::new(request.into_body(), MAX_BODY_BYTES).collect();
    match timeout(READ_TIMEOUT, body).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(too_large()),
        Ok(Err(_)) => {
            let title = "The body ended early";
            Err(Problem::new(
                StatusCode::BAD_REQUEST,
                "body_incomplete",
                title,
            ))
        }
        Err(_) => {
            let title = "The body did not arrive in time";
            Err(Problem::new(
                StatusCode::REQUEST_TIMEOUT,
                "body_timeout",
                title,
            ))
        }
    }
}

#[cfg(test)]
mod tests;
