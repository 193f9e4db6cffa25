//! The trace of a request.

use http::{HeaderMap, HeaderValue, Method, StatusCode};
use pawl_kit::telemetry::RequestTrace;
use tracing::{Span, level_filters::LevelFilter};

use super::request::Request;

/// The trace of a request. It is empty, and costs nothing, unless the caller sent one or spans are recorded.
#[derive(Debug, Default)]
pub(super) struct Trace(Option<Box<RequestTrace>>);

impl Trace {
    /// Begins the span of a request whose path has this pattern.
    pub(super) fn begin(request: &Request<'_>, pattern: &'static str) -> Self {
        let (parent, state) = (request.headers.traceparent, request.headers.tracestate);
        // The span has the level `DEBUG`.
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

    /// `traceId` of a problem.
    pub(super) fn id(&self) -> Option<impl std::fmt::Display> {
        self.0.as_ref()?.trace_id()
    }

    pub(super) fn answered(&self, status: StatusCode) {
        if let Some(trace) = &self.0 {
            trace.answered(status);
        }
    }
}
