//! Routing and request handlers of the admin server.

use bytes::Bytes;
use http::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use http::{Method, Response, StatusCode};
use http_body_util::Full;
use prometheus::{Encoder, TextEncoder};

use super::AdminState;
use crate::problem::Problem;

const TEXT_PLAIN: &str = "text/plain; charset=utf-8";
const APPLICATION_JSON: &str = "application/json";

const NOT_FOUND: Problem = Problem::new(
    StatusCode::NOT_FOUND,
    "not_found",
    "There is nothing at this path",
);
const METHOD_NOT_ALLOWED: Problem = Problem::new(
    StatusCode::METHOD_NOT_ALLOWED,
    "method_not_allowed",
    "The method is not allowed at this path",
);
const METRICS_FAILED: Problem = Problem::new(
    StatusCode::INTERNAL_SERVER_ERROR,
    "metrics_failed",
    "The metrics cannot be written",
);

impl AdminState {
    /// Routes one request and builds its response. Never blocks.
    pub(super) fn handle(&self, method: &Method, path: &str) -> Response<Full<Bytes>> {
        let handler: fn(&Self) -> Response<Full<Bytes>> = match path {
            "/livez" => |_| build_response(StatusCode::OK, TEXT_PLAIN, "ok\n"),
            "/readyz" => Self::readyz,
            "/metrics" => Self::metrics,
            "/status" => |admin| {
                build_response(
                    StatusCode::OK,
                    APPLICATION_JSON,
                    admin.status.status().to_string(),
                )
            },
            _ => {
                let detail = "this server has /livez, /readyz, /metrics and /status";
                return NOT_FOUND.with_detail(detail).to_response();
            }
        };

        // hyper omits the body of a response to HEAD.
        if method == Method::GET || method == Method::HEAD {
            return handler(self);
        }

        let mut response = METHOD_NOT_ALLOWED.to_response();
        response
            .headers_mut()
            .insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        response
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
