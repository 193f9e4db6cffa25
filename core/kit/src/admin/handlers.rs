//! Routing and request handlers of the admin server.

use bytes::Bytes;
use http::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use http::{Method, Response, StatusCode};
use http_body_util::Full;
use prometheus::{Encoder, TextEncoder};
use serde_json::Value;
use tokio::sync::oneshot;

use super::{AdminState, StatusRequests};
use crate::problem::Problem;

const TEXT_PLAIN: &str = "text/plain; charset=utf-8";
const APPLICATION_JSON: &str = "application/json";

const NOT_FOUND: Problem = Problem::new(StatusCode::NOT_FOUND, "not_found", "Not found");
const METHOD_NOT_ALLOWED: Problem = Problem::new(
    StatusCode::METHOD_NOT_ALLOWED,
    "method_not_allowed",
    "Method not allowed",
);
const METRICS_FAILED: Problem = Problem::new(
    StatusCode::INTERNAL_SERVER_ERROR,
    "metrics_failed",
    "Failed to encode the metrics",
);

impl AdminState {
    /// Routes one request and builds its response. Never blocks.
    pub(super) async fn handle(
        &self,
        method: &Method,
        path: &str,
        status: &StatusRequests,
    ) -> Response<Full<Bytes>> {
        // hyper omits the body of a response to HEAD.
        let is_read = method == Method::GET || method == Method::HEAD;

        match path {
            "/livez" | "/readyz" | "/metrics" | "/status" if !is_read => {
                let mut response = METHOD_NOT_ALLOWED.to_response();
                let allowed = HeaderValue::from_static("GET, HEAD");
                response.headers_mut().insert(ALLOW, allowed);
                response
            }
            "/livez" => build_response(StatusCode::OK, TEXT_PLAIN, "ok\n"),
            "/readyz" => self.readyz(),
            "/metrics" => self.metrics(),
            "/status" => {
                let status = request_status(status).await.unwrap_or_default();
                build_response(StatusCode::OK, APPLICATION_JSON, status.to_string())
            }
            _ => {
                let detail = "the available paths are /livez, /readyz, /metrics and /status";
                NOT_FOUND.with_detail(detail).to_response()
            }
        }
    }

    fn readyz(&self) -> Response<Full<Bytes>> {
        let report = self.readiness.report();
        let status = if report.ready {
            StatusCode::OK
        } else {
            StatusCode::SERVICE_UNAVAILABLE
        };

        build_response(
            status,
            APPLICATION_JSON,
            serde_json::to_vec(&report).unwrap_or_default(),
        )
    }

    fn metrics(&self) -> Response<Full<Bytes>> {
        let encoder = TextEncoder::new();
        let mut text = Vec::new();

        match encoder.encode(&self.registry.gather(), &mut text) {
            Ok(()) => build_response(
                StatusCode::OK,
                "text/plain; version=0.0.4; charset=utf-8",
                text,
            ),
            Err(error) => {
                tracing::error!(%error, "failed to encode the metrics");
                METRICS_FAILED.to_response()
            }
        }
    }
}

/// Returns `None` only if the server's task was dropped, which also closes this connection.
async fn request_status(requests: &StatusRequests) -> Option<Value> {
    let (sender, response) = oneshot::channel();
    requests.send(sender).await.ok()?;
    response.await.ok()
}

/// Builds a response that clients must neither cache nor sniff for another content type.
fn build_response(
    status: StatusCode,
    media_type: &'static str,
    body: impl Into<Bytes>,
) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;

    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));

    response
}
