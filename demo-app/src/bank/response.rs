//! Helpers that build the bank's HTTP responses.

use hyper::header::HeaderValue;
use hyper::{Response, StatusCode};
use serde::Serialize;

use super::page;

/// Builds a response, with headers that stop browsers from caching it or guessing its content type.
pub(super) fn build_response(
    status: StatusCode,
    media_type: &'static str,
    body: String,
) -> Response<String> {
    let mut response = Response::new(body);
    *response.status_mut() = status;

    for (name, value) in [
        ("content-type", media_type),
        ("cache-control", "no-store"),
        ("content-security-policy", page::CONTENT_SECURITY_POLICY),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "no-referrer"),
    ] {
        let value = HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }

    response
}

/// Serializes a JSON body with a trailing newline, so that a terminal shows each response on its
/// own line.
pub(super) fn json_line(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default() + "\n"
}
