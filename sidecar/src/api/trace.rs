//! Distributed tracing of requests.

use http::{HeaderMap, HeaderValue, Method, StatusCode};
use pawl_kit::telemetry::RequestTrace;
use tracing::{Span, level_filters::LevelFilter};

use super::request::Request;

/// The trace of a request. It is empty and does not allocate unless the caller sent a `traceparent`
/// or spans are being recorded.
#[derive(Debug, Default)]
pub(super) struct OptionalTrace(Option<Box<RequestTrace>>);

impl OptionalTrace {
    /// Starts the span of a request. `pattern` is the path pattern of its route.
    pub(super) fn start(request: &Request<'_>, pattern: &'static str) -> Self {
        let parent = request.headers.traceparent;
        let state = request.headers.tracestate;

        // Request spans have the level `DEBUG`, so a less verbose filter records none.
        if parent.is_none() && LevelFilter::current() < LevelFilter::DEBUG {
            return Self(None);
        }

        let mut headers = HeaderMap::new();
        for (name, value) in [("traceparent", parent), ("tracestate", state)] {
            if let Some(Ok(value)) = value.map(HeaderValue::from_bytes) {
                headers.insert(name, value);
            }
        }

        let method = Method::from_bytes(request.method.as_bytes()).unwrap_or_default();
        Self(Some(Box::new(RequestTrace::begin(
            &headers, &method, pattern,
        ))))
    }

    pub(super) fn span(&self) -> Span {
        self.0
            .as_ref()
            .map_or_else(Span::none, |trace| trace.span().clone())
    }

    /// Returns the trace id, which error responses include as `traceId`.
    pub(super) fn id(&self) -> Option<impl std::fmt::Display> {
        self.0.as_ref()?.trace_id()
    }

    pub(super) fn record_status(&self, status: StatusCode) {
        if let Some(trace) = &self.0 {
            trace.record_status(status);
        }
    }
}
