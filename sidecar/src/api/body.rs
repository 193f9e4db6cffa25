//! Strict parsing of request bodies, which are small JSON objects. Errors name the invalid field
//! and suggest a valid value.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use serde_path_to_error::Segment;

/// The maximum length of a text that may quote the request, in bytes.
const MAX_EXCERPT_BYTES: usize = 256;

/// Why a request body is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BodyError {
    /// The `Content-Type` does not declare JSON.
    #[error(
        "the body's Content-Type is not application/json; with curl, add -H 'Content-Type: application/json'"
    )]
    UnsupportedMediaType,
    /// The body is not valid JSON.
    #[error("{0}")]
    NotJson(String),
    /// The body is valid JSON, but not an object.
    #[error("the body must be a JSON object, such as {{}}")]
    NotAnObject,
    /// The body has a field, but the verb accepts none.
    #[error("this endpoint does not accept a request body")]
    UnexpectedBody,
    /// The body has a field that the verb does not accept. Holds its name and the message.
    #[error("{1}")]
    UnknownField(String, String),
    /// A field appears twice.
    #[error("duplicate field {0:?}")]
    DuplicateField(String),
    /// A field is missing or has an invalid value. Holds the field's name and a phrase that follows
    /// it in the message, such as "is missing".
    #[error("{0} {1}; for example, use {example}", example = example(.0))]
    InvalidField(String, String),
}

/// A field that only another call accepts.
#[derive(Debug)]
pub(super) struct ForeignField {
    pub(super) name: &'static str,
    pub(super) call: &'static str,
}

/// Parses a body into one of the types in [`fields`](super::fields). An empty body and `null` are
/// equivalent to `{}`.
///
/// # Errors
/// Returns a [`BodyError`] for the first problem found.
pub fn parse<T: DeserializeOwned + Default>(
    content_type: Option<&[u8]>,
    bytes: &[u8],
) -> Result<T, BodyError> {
    parse_without(content_type, bytes, &[])
}

/// Like [`parse`], but treats the `excluded` fields of `T` as unknown, whatever their values.
pub(super) fn parse_without<T: DeserializeOwned + Default>(
    content_type: Option<&[u8]>,
    bytes: &[u8],
    excluded: &[ForeignField],
) -> Result<T, BodyError> {
    if bytes.is_empty() {
        return Ok(T::default());
    } else if !content_type.is_some_and(is_json) {
        return Err(BodyError::UnsupportedMediaType);
    }

    let text = pawl_kit::text::decode(bytes).ok_or_else(|| {
        BodyError::NotJson("the body is not valid UTF-8; other charsets are not supported".into())
    })?;

    // Both are parsed, because a struct accepts an array, and a `Value` hides duplicate fields.
    match serde_json::from_str(&text) {
        Ok(Value::Object(fields)) => {
            for &ForeignField { name, call } in excluded {
                if fields.contains_key(name) {
                    let message = format!("{name} is only valid for {call}");
                    return Err(BodyError::UnknownField(name.to_owned(), message));
                }
            }

            let mut json = serde_json::Deserializer::from_str(&text);
            serde_path_to_error::deserialize(&mut json)
                .map_err(|error| BodyError::from_serde(&error, excluded))
        }
        Ok(Value::Null) => Ok(T::default()),
        Ok(_) => Err(BodyError::NotAnObject),
        Err(error) => Err(BodyError::NotJson(error.to_string())),
    }
}

/// Fails if a body has a field. Many clients send `{}` with every request.
pub(super) fn ensure_empty(content_type: Option<&[u8]>, bytes: &[u8]) -> Result<(), BodyError> {
    let fields: Map<String, Value> = parse(content_type, bytes)?;
    fields
        .is_empty()
        .then_some(())
        .ok_or(BodyError::UnexpectedBody)
}

impl BodyError {
    pub(super) fn invalid(field: &str, problem: impl Into<String>) -> Self {
        Self::InvalidField(field.to_owned(), problem.into())
    }

    pub(super) fn missing(field: &str) -> Self {
        Self::invalid(field, "is missing")
    }

    /// Classifies an error by its message, because serde has no error kinds.
    fn from_serde(
        error: &serde_path_to_error::Error<serde_json::Error>,
        excluded: &[ForeignField],
    ) -> Self {
        let field = match error.path().iter().next() {
            Some(Segment::Map { key }) => excerpt(key),
            _ => "",
        };
        let message = error.inner().to_string();
        let without_position = message.rsplit_once(" at line ").map(|(text, _)| text);
        let message = excerpt(without_position.unwrap_or(&message));

        if let Some(name) = message.strip_prefix("duplicate field ") {
            Self::DuplicateField(name.trim_matches('`').to_owned())
        } else if message.starts_with("unknown field ") {
            let mut message = message.to_owned();
            for ForeignField { name, .. } in excluded {
                message = message.replace(&format!(", `{name}`"), "");
            }
            Self::UnknownField(field.to_owned(), message)
        } else {
            Self::invalid(field, format!("is invalid: {message}"))
        }
    }
}

/// Shortens a text that may quote the request.
pub(super) fn excerpt(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_EXCERPT_BYTES)]
}

/// Returns a valid value of `field`, for use in error messages.
fn example(field: &str) -> &'static str {
    match field {
        "wait" => r#""5s""#,
        "skipIfHeld" => "true",
        "maxHold" => r#""1m""#,
        "permits" => "3",
        "owner" => r#""orders-7""#,
        "occurrence" => r#""2027-01-31""#,
        "reason" => r#""INC-1234: the pod hangs""#,
        "keep" => r#""24h""#,
        "mode" => r#""shared""#,
        "renew" => r#""auto""#,
        "events" => r#""last""#,
        "keys" => r#"["account/1","account/2"]"#,
        "fencingToken" => r#"{"fencingToken":42}"#,
        _ => r#""10s""#,
    }
}

/// Ignores the parameters, because JSON is always UTF-8 and has no `charset` (RFC 8259, 8.1, 11).
fn is_json(content_type: &[u8]) -> bool {
    let media_type = content_type.split(|byte| *byte == b';').next();
    media_type.is_some_and(|name| name.trim_ascii().eq_ignore_ascii_case(b"application/json"))
}

#[cfg(test)]
mod tests;
