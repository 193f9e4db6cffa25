//! The HTTPS server of the webhook.
//!
//! # Bounds
//! There are at most [`MAX_CONNECTIONS`]. If none of them ends while a new one waits, all are closed after their pending
//! reviews, so that idle clients cannot lock out the API server. A handshake and a body may take [`TIMEOUT`] each. A body
//! has at most [`MAX_BODY_BYTES`], and a connection at most [`MAX_STREAMS`] concurrent requests.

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
    Config, PATH,
    metrics::{Metrics, Outcome},
    review::review,
};

mod connections;

use connections::Connections;

/// Maximum number of connections. An API server uses a few.
pub const MAX_CONNECTIONS: usize = 256;
/// Maximum size of a body, in bytes: an API server's largest pod, twice, because an update includes the old one.
pub const MAX_BODY_BYTES: usize = 3 * 1024 * 1024;
/// Maximum number of concurrent requests of one connection.
const MAX_STREAMS: u32 = 128;
/// Timeout of a handshake and of a body.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long pending reviews may take when their connection is closed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before the next accept when the system has no resources for a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The webhook's TLS settings: 1.2 and 1.3 with ring, HTTP/2 preferred to HTTP/1.1, certificates from `resolver`, no
/// client certificates.
pub fn server_config(resolver: Arc<dyn ResolvesServerCert>) -> Arc<ServerConfig> {
    let mut config = ServerConfig::builder_with_provider(pawl_kit::tls::provider())
        .with_safe_default_protocol_versions()
        .expect("ring has cipher suites for TLS 1.2 and 1.3")
        .with_no_client_auth()
        .with_cert_resolver(resolver);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Arc::new(config)
}

/// The webhook.
#[derive(Debug)]
pub struct Webhook {
    config: Config,
    metrics: Metrics,
    most: usize,
}

impl Webhook {
    /// Registers the metrics.
    ///
    /// # Errors
    /// If the registry already has a metric with one of the names.
    pub fn new(config: Config, registry: &Registry) -> prometheus::Result<Self> {
        Ok(Self {
            config,
            metrics: Metrics::register(registry)?,
            most: MAX_CONNECTIONS,
        })
    }

    /// Serves until `shutdown` is done. Then it accepts nothing new, and pending reviews have five seconds to finish.
    /// No task remains, even if the future is dropped.
    pub async fn serve(
        self,
        listener: TcpListener,
        tls: Arc<ServerConfig>,
        shutdown: impl Future<Output = ()>,
    ) {
        let mut connections = Connections::default();
        let (tls, webhook) = (TlsAcceptor::from(tls), Arc::new(self));
        let mut shutdown = pin!(shutdown);
        loop {
            let accepted = tokio::select! {
                biased;
                () = &mut shutdown => break,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, _)) => {
                    // If this fails, answers are delayed by acknowledgements, but still arrive.
                    let _ = stream.set_nodelay(true);
                    connections.make_room(webhook.most).await;
                    connections.serve(tls.accept(stream), Arc::clone(&webhook));
                }
                Err(error) => {
                    tracing::warn!(%error, "the webhook cannot accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        drop(listener);
        connections.close().await;
    }

    /// Every error is an answer.
    async fn answer(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        if request.uri().path() != PATH {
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
        let answered = async {
            let reviewed = review(&self.config, &read(request).await?).await;
            reviewed.map_err(|error| error.problem())
        };
        let (response, outcome) = match answered.await {
            Ok((answer, outcome)) => {
                let mut response = Response::new(Full::from(answer.to_string()));
                let json = HeaderValue::from_static("application/json");
                response.headers_mut().insert(CONTENT_TYPE, json);
                (response, outcome)
            }
            Err(problem) => {
                tracing::debug!(?problem, "a request was not a review");
                (problem.to_response(), Outcome::Invalid)
            }
        };
        self.metrics.count(outcome);
        response
    }
}

/// Reads the body if it is JSON, has a bounded size and arrives in time.
async fn read(request: Request<Incoming>) -> Result<Bytes, Problem> {
    let media_type = request.headers().get(CONTENT_TYPE);
    let media_type = media_type.and_then(|value| value.to_str().ok());
    let media_type = media_type.and_then(|value| value.split(';').next());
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
    match timeout(TIMEOUT, body).await {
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
