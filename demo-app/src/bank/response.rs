//! Responses of the bank.

use hyper::header::HeaderValue;
use hyper::{Response, StatusCode};
use serde::Serialize;

use super::page;

/// A response that browsers must not cache or reinterpret.
pub(super) fn typed(status: StatusCode, media: &'static str, body: String) -> Response<String> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    for (name, value) in [
        ("content-type", media),
        ("cache-control", "no-store"),
        ("content-security-policy", page::POLICY),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "no-referrer"),
    ] {
        let value = HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
    response
}

/// A JSON body with a newline, so that a terminal shows answers on separate lines.
pub(super) fn line(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default() + "\n"
}
