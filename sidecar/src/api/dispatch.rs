//! From a request to the verb that answers it.

use std::rc::Rc;

use http::{HeaderMap, HeaderValue, Method};
use pawl_kit::telemetry::RequestTrace;

use super::{
    Api, acquire,
    checked::Request,
    error::ApiError,
    events, fence, inspect, lease, overview,
    path::Route,
    release, renew,
    request::{Headers, Request as Head},
    step::Step,
};
use crate::transport::Socket;

/// Finds the verb, which answers at once or leaves a step that waits.
pub(super) fn begin(api: &Rc<Api>, head: &Head<'_>, socket: &Socket) -> Step {
    let Some(route) = Route::parse(head.path) else {
        let trace = trace(head, "");
        return Step::done(Err(ApiError::UnknownPath), trace);
    };
    let trace = trace(head, route.pattern());
    let request = Request {
        head,
        body: &head.body,
        socket,
    };
    let verdict = match (route, head.method) {
        (Route::Lock { policy, key }, "POST") => {
            return acquire::one(api, &request, policy, key, trace);
        }
        (Route::Locks { policy }, "POST") => {
            return acquire::several(api, &request, policy, trace);
        }
        (Route::Lock { policy, key }, "GET") => {
            return inspect::begin(api, &request, policy, key, trace);
        }
        (Route::Locks { policy }, "GET") => overview::answer(api, &request, policy),
        (Route::Lease { id }, "GET") => lease::answer(api, &request, id),
        (Route::Lease { id }, "DELETE") => return release::begin(api, &request, id, trace),
        (Route::Renew { id }, "POST") => return renew::begin(api, &request, id, trace),
        (Route::Events { id }, "GET") => return events::begin(api, &request, id, trace),
        (Route::Fence { policy, key }, "POST") => {
            return fence::begin(api, &request, policy, key, trace);
        }
        _ => Err(ApiError::Method {
            allow: route.allow(),
        }),
    };
    Step::done(verdict, trace)
}

fn trace(head: &Head<'_>, pattern: &'static str) -> RequestTrace {
    let method = Method::from_bytes(head.method.as_bytes()).unwrap_or_default();
    RequestTrace::begin(&trace_headers(&head.headers), &method, pattern)
}

/// The trace headers; no allocation where there are none.
fn trace_headers(fields: &Headers<'_>) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in [
        ("traceparent", fields.traceparent),
        ("tracestate", fields.tracestate),
    ] {
        if let Some(value) = value
            && let Ok(value) = HeaderValue::from_bytes(value)
        {
            headers.insert(name, value);
        }
    }
    headers
}
