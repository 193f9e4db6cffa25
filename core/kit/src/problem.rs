//! Problem details (RFC 9457): the error bodies of the admin server and the webhook. Those of the
//! lock API have more members, and are in `pawl-api`.
//!
//! Details that are meant for the log do not belong in a problem: `detail` must not contain a
//! backend's address, a secret or the name of an internal type.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use http::{Response, StatusCode};
use http_body_util::Full;
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

/// The `type` member is this prefix followed by the code.
const TYPE_PREFIX: &str = "https://pawl.dev/problems/";

const MEDIA_TYPE: HeaderValue = HeaderValue::from_static("application/problem+json");

/// An error as the caller of an API sees it. Build it with [`Problem::new`] and the `with_*`
/// methods.
#[derive(Clone, Debug, PartialEq)]
pub struct Problem {
    code: &'static str,
    title: &'static str,
    status: StatusCode,
    detail: Option<Cow<'static, str>>,
    reason: Option<Cow<'static, str>>,
}

impl Problem {
    /// Creates a problem. `code` is a stable identifier of lowercase letters, digits and `_`.
    /// `title` must be the same for all problems with that code.
    pub const fn new(status: StatusCode, code: &'static str, title: &'static str) -> Self {
        Self {
            code,
            title,
            status,
            detail: None,
            reason: None,
        }
    }

    /// Adds a human-readable explanation of this occurrence.
    #[must_use]
    pub fn with_detail(mut self, detail: impl Into<Cow<'static, str>>) -> Self {
        self.detail = Some(detail.into());
        self
    }

    /// Adds a machine-readable cause, which must come from a fixed set of short identifiers.
    #[must_use]
    pub fn with_reason(mut self, reason: impl Into<Cow<'static, str>>) -> Self {
        self.reason = Some(reason.into());
        self
    }

    /// Serializes the problem as one JSON object, the body of the response.
    pub fn to_json(&self) -> Bytes {
        serde_json::to_vec(self).map_or_else(|_| Bytes::from_static(b"{}"), Bytes::from)
    }

    /// Builds the HTTP response, with the content type `application/problem+json` and
    /// `Cache-Control: no-store`.
    pub fn to_response(&self) -> Response<Full<Bytes>> {
        let mut response = Response::new(Full::new(self.to_json()));
        *response.status_mut() = self.status;

        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, MEDIA_TYPE);
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));

        response
    }
}

impl Serialize for Problem {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("type", &format_args!("{TYPE_PREFIX}{}", self.code))?;
        map.serialize_entry("code", self.code)?;
        map.serialize_entry("title", self.title)?;
        map.serialize_entry("status", &self.status.as_u16())?;

        if let Some(detail) = &self.detail {
            map.serialize_entry("detail", detail)?;
        }
        if let Some(reason) = &self.reason {
            map.serialize_entry("reason", reason)?;
        }

        map.end()
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.status.as_u16(), self.code)?;
        self.detail
            .as_deref()
            .map_or(Ok(()), |detail| write!(f, ": {detail}"))
    }
}

impl std::error::Error for Problem {}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    const HELD: Problem = Problem::new(
        StatusCode::LOCKED,
        "held",
        "The key is held by another owner",
    );

    async fn response_parts(problem: &Problem) -> (http::response::Parts, String) {
        let (parts, body) = problem.to_response().into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        (parts, String::from_utf8(body.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn the_smallest_problem_has_type_code_title_and_status() {
        let (parts, body) = response_parts(&HELD).await;

        assert_eq!(parts.status, StatusCode::LOCKED);
        assert_eq!(parts.headers[CONTENT_TYPE], "application/problem+json");
        assert_eq!(parts.headers[CACHE_CONTROL], "no-store");
        assert_eq!(
            body,
            r#"{"type":"https://pawl.dev/problems/held","code":"held","title":"The key is held by another owner","status":423}"#
        );
    }

    #[tokio::test]
    async fn every_member_is_rendered_in_a_fixed_order() {
        let problem = HELD
            .with_reason("held_elsewhere")
            .with_detail("key \"a/b\"");

        let (_, body) = response_parts(&problem).await;
        assert_eq!(
            body,
            concat!(
                r#"{"type":"https://pawl.dev/problems/held","code":"held","title":"The key is held by another owner","#,
                r#""status":423,"detail":"key \"a/b\"","reason":"held_elsewhere"}"#
            )
        );
        assert_eq!(problem.to_string(), "423 held: key \"a/b\"");
    }

    proptest! {
        #[test]
        fn any_text_stays_one_json_object(detail in ".*", reason in ".*") {
            let problem = HELD.with_detail(detail.clone()).with_reason(reason.clone());
            let value: Value = serde_json::from_slice(&problem.to_json()).unwrap();
            prop_assert_eq!(&value["detail"], &Value::from(detail));
            prop_assert_eq!(&value["reason"], &Value::from(reason));
            prop_assert_eq!(&value["status"], 423);
        }
    }
}
