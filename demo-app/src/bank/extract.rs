//! The extractors and field types that validate a request. Each error names the field and its valid
//! values.

use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{FromRequest, FromRequestParts, Path, Request};
use axum::http::{HeaderMap, StatusCode, request::Parts};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

use super::limits::{MAX_AMOUNT, MAX_DELAY, MAX_TOKEN};
use super::operation::{CallerHeaders, StatusTransition, TRANSITIONS};
use super::problem::BankError;
use crate::units::parse_duration;

/// A JSON object. Unlike [`axum::Json`], it ignores the media type, because `curl -d` declares a
/// form. An empty body is equivalent to `{}`.
pub(super) struct JsonBody<T>(pub(super) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = BankError;

    async fn from_request(request: Request, state: &S) -> Result<Self, BankError> {
        let reject = |status, detail| match status {
            StatusCode::PAYLOAD_TOO_LARGE => BankError::BodyTooLarge,
            StatusCode::UNPROCESSABLE_ENTITY => BankError::Invalid(detail),
            _ => BankError::Malformed(detail),
        };

        let body = Bytes::from_request(request, state).await;
        let body = body.map_err(|error| reject(error.status(), error.body_text()))?;
        let json = match body.trim_ascii() {
            [] => b"{}".as_slice(),
            // serde would take the items of an array for the fields.
            [b'[', ..] => return Err(BankError::Invalid("expected a JSON object".to_owned())),
            json => json,
        };

        match axum::Json::from_bytes(json) {
            Ok(axum::Json(fields)) => Ok(Self(fields)),
            Err(error) => Err(reject(error.status(), error.body_text())),
        }
    }
}

/// The name of an account or an order, which is safe to use in paths and lock keys. In a body it
/// may be a string or a non-negative integer. As an extractor, it is the path's parameter.
#[derive(Debug, Deserialize)]
#[serde(try_from = "Value")]
pub(super) struct Name(pub(super) String);

impl TryFrom<Value> for Name {
    type Error = &'static str;

    fn try_from(value: Value) -> Result<Self, Self::Error> {
        let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"._-".contains(&b);
        let is_safe = |name: &str| {
            (1..=64).contains(&name.len())
                && name.bytes().all(is_allowed)
                && !matches!(name, "." | "..")
        };

        match value {
            Value::Number(number) if number.is_u64() => Ok(Self(number.to_string())),
            Value::String(name) if is_safe(&name) => Ok(Self(name)),
            _ => Err("expected a name of 1 to 64 characters from A-Z a-z 0-9 . _ -"),
        }
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Name {
    type Rejection = BankError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, BankError> {
        let path = Path::<String>::from_request_parts(parts, state).await;
        let Path(name) = path.map_err(|error| BankError::Invalid(error.body_text()))?;
        Self::try_from(Value::String(name))
            .map_err(|error| BankError::Invalid(format!("invalid path: {error}")))
    }
}

/// An amount of money from `MIN` to [`MAX_AMOUNT`].
#[derive(Debug, Deserialize)]
#[serde(try_from = "Value")]
pub(super) struct Units<const MIN: i64>(pub(super) i64);

impl<const MIN: i64> TryFrom<Value> for Units<MIN> {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        match value.as_i64() {
            Some(units) if (MIN..=MAX_AMOUNT).contains(&units) => Ok(Self(units)),
            _ => Err(format!("expected an integer from {MIN} to {MAX_AMOUNT}")),
        }
    }
}

/// The status that an order should get.
#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct NewStatus(pub(super) StatusTransition);

impl TryFrom<String> for NewStatus {
    type Error = String;

    fn try_from(status: String) -> Result<Self, String> {
        let found = TRANSITIONS.into_iter().find(|(name, _)| *name == status);
        let names = TRANSITIONS.map(|(name, _)| name);
        found
            .map(Self)
            .ok_or_else(|| format!("expected one of {}", names.join(", ")))
    }
}

impl<S: Sync> FromRequestParts<S> for CallerHeaders {
    type Rejection = BankError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, BankError> {
        parse_caller_headers(&parts.headers)
    }
}

/// Parses `X-Fence-Token` and `X-Simulate-Delay`.
fn parse_caller_headers(headers: &HeaderMap) -> Result<CallerHeaders, BankError> {
    // A value that is not ASCII is treated as empty, and therefore rejected.
    let header = |name| Some(headers.get(name)?.to_str().unwrap_or_default());

    let token = header("x-fence-token").map(|text| match text.parse() {
        Ok(token @ 1..=MAX_TOKEN) => Ok(token),
        _ => Err(format!(
            "X-Fence-Token: expected an integer from 1 to {MAX_TOKEN}"
        )),
    });

    let delay = header("x-simulate-delay").map_or(Ok(Duration::ZERO), |text| {
        let milliseconds = text.parse().map(Duration::from_millis);
        match milliseconds.or_else(|_| parse_duration(text)) {
            Ok(delay) if delay <= MAX_DELAY => Ok(delay),
            _ => Err(format!(
                "X-Simulate-Delay: expected a duration such as 5s or a number of milliseconds, up \
                 to {MAX_DELAY:?}"
            )),
        }
    });

    Ok(CallerHeaders {
        token: token.transpose().map_err(BankError::Invalid)?,
        delay: delay.map_err(BankError::Invalid)?,
    })
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| {
                (
                    hyper::header::HeaderName::from_static(name),
                    HeaderValue::from_static(value),
                )
            })
            .collect()
    }

    #[test]
    fn names_are_safe_in_paths_and_keys() {
        let parse = |name: &str| Name::try_from(Value::from(name));

        assert!(parse(&"x".repeat(64)).is_ok());
        for invalid in ["", ".", "..", "a/b", "a b", "é", "a\0", &"x".repeat(65)] {
            assert!(parse(invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn caller_headers_are_parsed_and_validated() {
        let parsed = parse_caller_headers(&headers(&[
            ("x-fence-token", "9007199254740991"),
            ("x-simulate-delay", "250ms"),
        ]))
        .unwrap();
        assert_eq!(
            (parsed.token, parsed.delay),
            (Some(MAX_TOKEN), Duration::from_millis(250))
        );

        for invalid in ["0", "-1", "1.5", "9007199254740992", "", "x"] {
            let error = parse_caller_headers(&headers(&[("x-fence-token", invalid)])).unwrap_err();
            assert_eq!(error.code(), "invalid", "{invalid}");
        }

        let bare_number = parse_caller_headers(&headers(&[("x-simulate-delay", "10000")])).unwrap();
        assert_eq!(
            bare_number.delay,
            Duration::from_secs(10),
            "a bare number means milliseconds"
        );
        for invalid in ["300001", "301s", "-1s", "-1", "1.5", ""] {
            assert!(
                parse_caller_headers(&headers(&[("x-simulate-delay", invalid)])).is_err(),
                "{invalid}"
            );
        }
    }
}
