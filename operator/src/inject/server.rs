//! The HTTPS server of the webhook.
//!
//! # Limits
//! Any pod may be able to reach this server, so its memory is bounded whatever clients send:
//!
//! - At most [`MAX_CONNECTIONS`] are open, and a new one [closes another](pawl_kit::connections).
//! - A connection carries one request at a time. The server speaks only HTTP/1.1, which is what API
//!   servers use for a webhook behind a Service.
//! - A body has at most [`MAX_BODY_BYTES`]. Only [`MAX_LARGE_REVIEWS`] bodies above
//!   [`SMALL_BODY_BYTES`] are in memory at a time, and the usual pod does not wait for them. Each
//!   address has at most one, so that a client which stalls its bodies delays only itself.
//! - A response above [`SMALL_BODY_BYTES`] needs the same permit, even if its request was small.
//! - A TLS handshake, a request body and the wait for a response's permit may each take
//!   [`READ_TIMEOUT`].

use std::{
    collections::HashMap, convert::Infallible, net::IpAddr, pin::pin, sync::Arc, time::Duration,
};

use bytes::Bytes;
use http::{
    Method, Request, Response, StatusCode,
    header::{ALLOW, CONTENT_TYPE, HeaderValue},
};
use http_body_util::Full;
use hyper::{
    body::{Body, Incoming},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::graceful::{GracefulShutdown, Watcher},
};
use pawl_kit::{
    body::{ReadBodyError, read_body},
    connections::ConnectionSet,
    problem::Problem,
};
use prometheus::Registry;
use rustls::{ServerConfig, server::ResolvesServerCert};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};
use tokio_rustls::TlsAcceptor;

use super::{
    WEBHOOK_PATH, WebhookConfig,
    metrics::{ReviewOutcome, WebhookMetrics},
    review::review,
};

/// The maximum number of open connections. An API server uses one for each concurrent review.
pub const MAX_CONNECTIONS: usize = 256;
/// The maximum size of a request body, which is also the limit of an API server.
pub const MAX_BODY_BYTES: usize = 3 * 1024 * 1024;
/// The size up to which every connection may have a body in memory.
const SMALL_BODY_BYTES: u64 = 64 * 1024;
/// How many reviews with a larger request or response may be in memory.
const MAX_LARGE_REVIEWS: usize = 2;
const MAX_HEADERS: usize = 64;
/// The maximum size of a request line and its headers.
const MAX_HEAD_BYTES: usize = 16 * 1024;
/// How long a client may take to complete a handshake, or to send a body.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection may be idle. This exceeds the 90 s for which API servers keep idle
/// connections, because a review fails if it arrives just as the webhook closes the connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long pending reviews may take to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay after a failed accept, which usually means that the system is out of resources.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Builds the webhook's TLS configuration: TLS 1.2 and 1.3, and no client certificates.
/// The server's certificate comes from `resolver`.
pub fn server_config(resolver: Arc<dyn ResolvesServerCert>) -> Arc<ServerConfig> {
    let mut config = ServerConfig::builder_with_provider(pawl_kit::tls::provider())
        .with_safe_default_protocol_versions()
        .expect("the provider has cipher suites for TLS 1.2 and 1.3")
        .with_no_client_auth()
        .with_cert_resolver(resolver);
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Arc::new(config)
}

/// The right to have a large body in memory.
struct LargeReviewPermit {
    _of_address: OwnedSemaphorePermit,
    _of_server: OwnedSemaphorePermit,
}

/// A semaphore with one permit for each address that has a connection.
#[derive(Default)]
struct AddressLimits(HashMap<IpAddr, Arc<Semaphore>>);

impl AddressLimits {
    fn get(&mut self, address: IpAddr) -> Arc<Semaphore> {
        self.0.retain(|_, limit| Arc::strong_count(limit) > 1);
        let limit = self
            .0
            .entry(address)
            .or_insert_with(|| Arc::new(Semaphore::new(1)));
        Arc::clone(limit)
    }
}

/// The body of a response. It keeps its review's permit until the client has received it.
struct ReplyBody {
    json: String,
    permit: Option<LargeReviewPermit>,
}

impl AsRef<[u8]> for ReplyBody {
    fn as_ref(&self) -> &[u8] {
        self.json.as_bytes()
    }
}

/// The HTTPS server that handles admission reviews.
#[derive(Debug)]
pub struct WebhookServer {
    config: WebhookConfig,
    metrics: WebhookMetrics,
    max_connections: usize,
    large_reviews: Arc<Semaphore>,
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
            large_reviews: Arc::new(Semaphore::new(MAX_LARGE_REVIEWS)),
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
        let mut connections = ConnectionSet::new(self.max_connections);
        let mut address_limits = AddressLimits::default();
        let graceful = GracefulShutdown::new();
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
                Ok((stream, peer)) => {
                    let webhook = Arc::clone(&webhook);
                    let limit = address_limits.get(peer.ip());
                    let serve =
                        webhook.serve_connection(stream, limit, tls.clone(), graceful.watcher());
                    connections.serve(peer.ip(), serve).await;
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a webhook connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }

        drop(listener);
        tokio::join!(graceful.shutdown(), connections.close(DRAIN_TIMEOUT));
    }

    /// Serves one connection. Errors are caused by the peer, so they are only logged at debug
    /// level.
    async fn serve_connection(
        self: Arc<Self>,
        stream: TcpStream,
        address_limit: Arc<Semaphore>,
        tls: TlsAcceptor,
        watcher: Watcher,
    ) {
        // If this fails, responses may wait for delayed TCP acknowledgements, but still arrive.
        let _ = stream.set_nodelay(true);
        let stream = match timeout(READ_TIMEOUT, tls.accept(stream)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return tracing::debug!(%error, "TLS handshake failed"),
            Err(_) => return tracing::debug!("TLS handshake timed out"),
        };

        let service = service_fn(move |request| {
            let webhook = Arc::clone(&self);
            let limit = Arc::clone(&address_limit);
            async move { Ok::<_, Infallible>(webhook.handle_request(request, limit).await) }
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIMEOUT)
            .max_headers(MAX_HEADERS)
            .max_buf_size(MAX_HEAD_BYTES)
            .serve_connection(TokioIo::new(stream), service);

        if let Err(error) = watcher.watch(connection).await {
            tracing::debug!(%error, "webhook connection failed");
        }
    }

    /// Handles one HTTP request. Errors are turned into problem responses.
    async fn handle_request(
        &self,
        request: Request<Incoming>,
        address_limit: Arc<Semaphore>,
    ) -> Response<Full<Bytes>> {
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

        let (response, outcome) = match self.read_and_review(request, address_limit).await {
            Ok((reply, outcome)) => {
                let mut response = Response::new(Full::new(Bytes::from_owner(reply)));
                let json = HeaderValue::from_static("application/json");
                response.headers_mut().insert(CONTENT_TYPE, json);
                (response, outcome)
            }
            Err(problem) => {
                tracing::debug!(?problem, "rejected a webhook request");
                (problem.to_response(), ReviewOutcome::Invalid)
            }
        };

        self.metrics.record(outcome);
        response
    }

    /// Reads a review, and returns its response. A large response always has a permit.
    async fn read_and_review(
        &self,
        request: Request<Incoming>,
        address_limit: Arc<Semaphore>,
    ) -> Result<(ReplyBody, ReviewOutcome), Problem> {
        let (body, permit) = self
            .read_review(request, Arc::clone(&address_limit))
            .await?;
        let (reply, outcome) = self.build_reply(&body, permit).await?;
        if reply.permit.is_some() || reply.json.len() as u64 <= SMALL_BODY_BYTES {
            return Ok((reply, outcome));
        }

        // The response must not stay in memory during the wait, so it is built again afterwards.
        drop(reply);
        let Ok(permit) = timeout(READ_TIMEOUT, self.admit_large_review(address_limit)).await else {
            let title = "Too many large reviews are in progress";
            let status = StatusCode::SERVICE_UNAVAILABLE;
            return Err(Problem::new(status, "overloaded", title));
        };
        self.build_reply(&body, permit).await
    }

    async fn build_reply(
        &self,
        body: &[u8],
        permit: Option<LargeReviewPermit>,
    ) -> Result<(ReplyBody, ReviewOutcome), Problem> {
        let result = review(&self.config, body).await;
        let (reply, outcome) = result.map_err(|error| error.to_problem())?;

        // The limits count the length, but the capacity can be twice as large.
        let mut json = reply.to_string();
        json.shrink_to_fit();
        Ok((ReplyBody { json, permit }, outcome))
    }

    /// Waits for a permit. The semaphores are never closed, so it always returns one.
    async fn admit_large_review(&self, address_limit: Arc<Semaphore>) -> Option<LargeReviewPermit> {
        Some(LargeReviewPermit {
            _of_address: address_limit.acquire_owned().await.ok()?,
            _of_server: Arc::clone(&self.large_reviews).acquire_owned().await.ok()?,
        })
    }

    /// Reads the request body, enforcing its media type, its maximum size and [`READ_TIMEOUT`].
    /// Unless the body is small, this first waits for a permit, which it returns too.
    async fn read_review(
        &self,
        request: Request<Incoming>,
        address_limit: Arc<Semaphore>,
    ) -> Result<(Bytes, Option<LargeReviewPermit>), Problem> {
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

        let body = request.into_body();
        let read = async {
            let permit = match body.size_hint().upper() {
                Some(..=SMALL_BODY_BYTES) => None,
                _ => self.admit_large_review(address_limit).await,
            };
            Ok((read_body(body, MAX_BODY_BYTES).await?, permit))
        };

        let (status, code, title) = match timeout(READ_TIMEOUT, read).await {
            Ok(Ok(review)) => return Ok(review),
            Ok(Err(ReadBodyError::TooLarge(_))) => (
                StatusCode::PAYLOAD_TOO_LARGE,
                "body_too_large",
                "The body is larger than 3 MiB",
            ),
            Ok(Err(ReadBodyError::Incomplete(_))) => (
                StatusCode::BAD_REQUEST,
                "body_incomplete",
                "The body ended early",
            ),
            Err(_) => (
                StatusCode::REQUEST_TIMEOUT,
                "body_timeout",
                "The body did not arrive in time",
            ),
        };
        Err(Problem::new(status, code, title))
    }
}

#[cfg(test)]
mod tests;
