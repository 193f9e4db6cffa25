//! Traces one request according to W3C Trace Context (<https://www.w3.org/TR/trace-context/>).

use http::header::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::TraceContextExt;
use opentelemetry::{Context, TraceId};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tracing::Span;
use tracing::field::{Empty, display};
use tracing_opentelemetry::OpenTelemetrySpanExt;

use super::REQUEST_TARGET;

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
const TRACESTATE: HeaderName = HeaderName::from_static("tracestate");

/// The maximum length of a trace header, in bytes. Longer ones are ignored, because each queued
/// span keeps its `tracestate`. The W3C recommendation requires support for 512.
const MAX_HEADER_BYTES: usize = 1024;

/// The trace context that a request arrived with, and its span in this process.
///
/// If no subscriber is interested (no export and no debug logging), there is no span, and nothing
/// is allocated or parsed. The trace id is then parsed from the header on demand.
#[derive(Clone, Debug)]
pub struct RequestTrace {
    span: Span,
    traceparent: Option<HeaderValue>,
}

impl RequestTrace {
    /// Starts the server span of a request. `route` must be the route's pattern and not the actual
    /// path, because it becomes part of the span's name, and span names must have low cardinality.
    pub fn begin(headers: &HeaderMap, method: &http::Method, route: &'static str) -> Self {
        let span = tracing::debug_span!(
            target: REQUEST_TARGET,
            "request",
            otel.name = format_args!("{method} {route}"),
            otel.kind = "server",
            http.request.method = method.as_str(),
            http.route = route,
            http.response.status_code = Empty,
            otel.status_code = Empty,
            trace_id = Empty,
        );

        let traceparent = headers.get(TRACEPARENT).cloned();
        let trace = Self { span, traceparent };
        if !trace.span.is_disabled() {
            // Setting the parent fails if spans are only logged and not exported. They need no
            // parent in that case.
            let _ = trace
                .span
                .set_parent(trace.caller_context(headers.get(TRACESTATE)));
            trace.span.record("trace_id", trace.trace_id().map(display));
        }

        trace
    }

    /// Returns the span, for use with `tracing::Instrument`. It is disabled if no subscriber is
    /// interested.
    pub const fn span(&self) -> &Span {
        &self.span
    }

    /// Returns the trace id, for `traceId` in problems. It is the caller's id if the request has
    /// one, and otherwise the id of a new trace if spans are exported.
    pub fn trace_id(&self) -> Option<TraceId> {
        let ids = [self.span.context(), self.caller_context(None)]
            .map(|context| context.span().span_context().trace_id());
        ids.into_iter().find(|id| *id != TraceId::INVALID)
    }

    /// Records the response's status. A 5xx status marks the span as failed. The span ends when its
    /// last clone is dropped.
    pub fn record_status(&self, status: http::StatusCode) {
        if self.span.is_disabled() {
            return;
        }

        self.span
            .record("http.response.status_code", status.as_u16());
        if status.is_server_error() {
            self.span.record("otel.status_code", "ERROR");
        }
    }

    /// Extracts the caller's context, which is empty if `traceparent` is missing or invalid.
    fn caller_context(&self, state: Option<&HeaderValue>) -> Context {
        let parent = self.traceparent.as_ref();
        TraceContextPropagator::new()
            .extract_with_context(&Context::new(), &TraceHeaders { parent, state })
    }
}

/// The `traceparent` and `tracestate` headers, in the form that the propagator reads.
struct TraceHeaders<'a> {
    parent: Option<&'a HeaderValue>,
    state: Option<&'a HeaderValue>,
}

impl Extractor for TraceHeaders<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        let value = if TRACEPARENT == name {
            self.parent
        } else {
            self.state
        }?;
        value
            .to_str()
            .ok()
            .filter(|text| text.len() <= MAX_HEADER_BYTES)
    }

    fn keys(&self) -> Vec<&str> {
        vec!["traceparent", "tracestate"]
    }
}
