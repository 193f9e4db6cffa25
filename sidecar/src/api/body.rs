//! Strict parsing of request bodies, which are small JSON objects. Errors name the invalid field
//! and suggest a valid value.

use std::{fmt, time::Duration};

use pawl_lock::{
    FencingToken, Key, Occurrence, Owner,
    duration::{self, DurationSyntax},
    lease::{LockMode, RenewMode},
    permit::PermitCount,
};
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::Value;

use super::route::ApiVerb;
use crate::engine::{AcquireOptions, RenewOptions};

/// How many characters of an unknown field's name an error message quotes.
const MAX_QUOTED_NAME_CHARS: usize = 64;
/// The maximum length of the reason for a break, in characters.
const MAX_REASON_CHARS: usize = 500;

/// The parsed body of a request. It has the fields of all verbs, but only those of the request's
/// verb can be set.
#[derive(PartialEq, Eq, Debug, Default)]
pub struct RequestBody {
    /// `ttl`, `wait`, `skipIfHeld`, `owner`, `mode`, `renew`, `maxHold`, `minHold`, `permits`,
    /// `occurrence` and `keep`.
    pub options: AcquireOptions,
    /// `notice` and `events`.
    pub stream_options: StreamOptions,
    /// `keys`: the keys of a multi-key acquire.
    pub keys: Option<Vec<Key>>,
    /// `fencingToken`: the token of the lease to break.
    pub fencing_token: Option<FencingToken>,
    /// `reason`: why a lease is broken.
    pub reason: Option<String>,
}

/// The fields that apply only to an acquire with an event stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StreamOptions {
    /// `notice`: how long the key stays closed after a `lost` event.
    pub notice: Option<Duration>,
    /// `events`: whether the value is `last`, which omits `renewed` and `uncertain` events, so that
    /// only the final event follows the grant.
    pub is_quiet: bool,
}

impl StreamOptions {
    /// Fails if any option is set. Used for requests without a stream, where the options would have
    /// no effect.
    pub(super) fn ensure_unset(self) -> Result<(), BodyError> {
        let field = match self {
            Self {
                notice: Some(_), ..
            } => "notice",
            Self { is_quiet: true, .. } => "events",
            _ => return Ok(()),
        };

        let problem = "needs the header Accept: text/event-stream";
        Err(BodyError::InvalidField(field, problem.to_owned()))
    }
}

/// Why a request body is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BodyError {
    /// The `Content-Type` does not declare JSON in UTF-8.
    #[error(
        "the body's Content-Type is not application/json; with curl, add -H 'Content-Type: application/json'"
    )]
    UnsupportedMediaType,
    /// The body is not valid JSON.
    #[error("{0}")]
    NotJson(String),
    /// The body is valid JSON, but not an object.
    #[error("the body is not a JSON object; write for example {{}}")]
    NotAnObject,
    /// The body has a field, but the verb accepts none.
    #[error("this call takes no body")]
    UnexpectedBody,
    /// The body has a field that the verb does not accept. Holds the field's name and the verb.
    #[error("{0:?} is not known; known are {known}", known = .1.fields().join(", "))]
    UnknownField(String, ApiVerb),
    /// A field appears twice.
    #[error("{0:?} is given twice")]
    DuplicateField(&'static str),
    /// A field is missing or has an invalid value. Holds the field's name and a phrase that follows
    /// it in the message, such as "is missing".
    #[error("{0} {1}; write for example {example}", example = example(.0))]
    InvalidField(&'static str, String),
}

impl RequestBody {
    /// Parses the body of a request for `verb`.
    ///
    /// An empty body and `null` are equivalent to `{}`, and a `null` field counts as absent. Many
    /// clients send `{}` with every request, and `null` for unset values.
    ///
    /// # Errors
    /// Returns a [`BodyError`] for the first problem found.
    pub fn parse(
        content_type: Option<&[u8]>,
        bytes: &[u8],
        verb: ApiVerb,
    ) -> Result<Self, BodyError> {
        let mut body = Self::default();
        if bytes.is_empty() {
            return Ok(body);
        } else if !content_type.is_some_and(is_json) {
            return Err(BodyError::UnsupportedMediaType);
        }

        if bytes.trim_ascii() == b"null" {
            return Ok(body);
        }

        let members = parse_members(bytes)?;
        for (index, (name, value)) in members.iter().enumerate() {
            let field = match verb.fields().iter().find(|field| *field == name) {
                Some(field) => *field,
                None if verb.fields().is_empty() => return Err(BodyError::UnexpectedBody),
                None => {
                    return Err(BodyError::UnknownField(
                        name.chars().take(MAX_QUOTED_NAME_CHARS).collect(),
                        verb,
                    ));
                }
            };

            if members[..index].iter().any(|(earlier, _)| earlier == name) {
                return Err(BodyError::DuplicateField(field));
            }

            if !value.is_null() {
                body.set_field(field, value)
                    .map_err(|problem| BodyError::InvalidField(field, problem))?;
            }
        }

        Ok(body)
    }

    /// Returns the fields of a renewal.
    pub(super) const fn renew_options(&self) -> RenewOptions {
        RenewOptions {
            ttl: self.options.ttl,
            max_hold: self.options.max_hold,
        }
    }

    /// Parses and stores one field. The error is the phrase for [`BodyError::InvalidField`].
    fn set_field(&mut self, field: &str, value: &Value) -> Result<(), String> {
        let options = &mut self.options;
        match field {
            "ttl" => options.ttl = Some(parse_duration(value)?),
            "wait" if value == "unlimited" => options.wait = Some(Duration::MAX),
            "wait" => options.wait = Some(parse_duration(value)?),
            "skipIfHeld" => {
                options.skips_if_held = value
                    .as_bool()
                    .ok_or_else(|| type_mismatch(value, "a boolean"))?;
            }
            "maxHold" => options.max_hold = Some(parse_duration(value)?),
            "minHold" => options.min_hold = Some(parse_duration(value)?),
            "permits" => options.permits = Some(parse_permits(value)?),
            "occurrence" => {
                options.once.get_or_insert_default().occurrence = parse_occurrence(value)?;
            }
            "keep" => options.once.get_or_insert_default().keep = Some(parse_duration(value)?),
            "owner" => {
                options.owner = Some(Owner::try_new(parse_string(value)?).map_err(invalid_value)?);
            }
            "mode" => {
                options.mode = parse_choice(
                    value,
                    &[
                        ("exclusive", LockMode::Exclusive),
                        ("shared", LockMode::Shared),
                    ],
                )?;
            }
            "renew" => {
                options.renew = Some(parse_choice(
                    value,
                    &[("auto", RenewMode::Auto), ("manual", RenewMode::Manual)],
                )?);
            }
            "notice" => self.stream_options.notice = Some(parse_duration(value)?),
            "events" => {
                self.stream_options.is_quiet =
                    parse_choice(value, &[("all", false), ("last", true)])?;
            }
            "keys" => self.keys = Some(parse_keys(value)?),
            "fencingToken" => self.fencing_token = Some(parse_token(value)?),
            "reason" => self.reason = Some(parse_reason(value)?),
            _ => unreachable!("every field of every verb is handled above"),
        }

        Ok(())
    }
}

impl BodyError {
    pub(super) fn missing(field: &'static str) -> Self {
        Self::InvalidField(field, "is missing".to_owned())
    }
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

fn is_json(content_type: &[u8]) -> bool {
    let content_type = content_type.to_ascii_lowercase();
    let mut parts = content_type
        .split(|byte| *byte == b';')
        .map(<[u8]>::trim_ascii);
    let is_utf8 = |parameter: &[u8]| {
        matches!(
            parameter.strip_prefix(b"charset="),
            None | Some(b"utf-8" | b"\"utf-8\"")
        )
    };

    parts.next() == Some(b"application/json") && parts.all(is_utf8)
}

/// Parses a JSON object into its members, in their original order. Parsing into a [`Value`] would
/// hide duplicate names.
fn parse_members(bytes: &[u8]) -> Result<Vec<(String, Value)>, BodyError> {
    struct MembersVisitor;

    impl<'de> Visitor<'de> for MembersVisitor {
        type Value = Vec<(String, Value)>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            std::iter::from_fn(|| map.next_entry().transpose()).collect()
        }
    }

    let mut json = serde_json::Deserializer::from_slice(bytes);
    let members = json
        .deserialize_map(MembersVisitor)
        .and_then(|members| json.end().map(|()| members));

    // Parse again to tell invalid JSON from valid JSON that is not an object.
    members.map_err(|_| match serde_json::from_slice::<Value>(bytes) {
        Ok(_) => BodyError::NotAnObject,
        Err(error) => BodyError::NotJson(error.to_string()),
    })
}

fn parse_string(value: &Value) -> Result<&str, String> {
    value.as_str().ok_or_else(|| type_mismatch(value, "a text"))
}

pub(super) fn parse_duration(value: &Value) -> Result<Duration, String> {
    duration::parse(parse_string(value)?, DurationSyntax::Lenient).map_err(invalid_value)
}

/// Parses a string that must be one of `choices`, and returns the value paired with it.
fn parse_choice<T: Copy>(value: &Value, choices: &[(&str, T)]) -> Result<T, String> {
    let text = parse_string(value)?;
    let found = choices.iter().find(|(name, _)| *name == text);
    found.map(|(_, meaning)| *meaning).ok_or_else(|| {
        let choices: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
        format!("is none of {}", choices.join(", "))
    })
}

/// Parses the name of an occurrence. An empty one is refused, because it usually comes from an
/// unset variable, and would give all runs the same name.
fn parse_occurrence(value: &Value) -> Result<Occurrence, String> {
    match parse_string(value)? {
        "" => Err("is empty".to_owned()),
        name => Occurrence::try_new(name).map_err(invalid_value),
    }
}

fn parse_reason(value: &Value) -> Result<String, String> {
    let text = parse_string(value)?;
    if !(1..=MAX_REASON_CHARS).contains(&text.chars().count()) {
        return Err(format!("must have 1 to {MAX_REASON_CHARS} characters"));
    }
    Ok(text.to_owned())
}

fn parse_keys(value: &Value) -> Result<Vec<Key>, String> {
    let list = value
        .as_array()
        .ok_or_else(|| type_mismatch(value, "a list"))?;
    list.iter()
        .map(|key| Key::try_new(parse_string(key)?).map_err(invalid_value))
        .collect()
}

fn parse_permits(value: &Value) -> Result<PermitCount, String> {
    PermitCount::try_new(parse_positive_integer(value)?).map_err(|error| error.to_string())
}

fn parse_token(value: &Value) -> Result<FencingToken, String> {
    FencingToken::try_new(parse_positive_integer(value)?).map_err(|_| {
        let min = FencingToken::MIN.get();
        let max = FencingToken::MAX.get();
        format!("is not a whole number from {min} to {max}")
    })
}

/// Parses a positive integer, and returns zero for any other number. It also accepts forms such as
/// `7.0` and `1e3`, because some languages have only floating-point numbers.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "every valid value is exact as a double, and the cast saturates to invalid ones"
)]
fn parse_positive_integer(value: &Value) -> Result<u64, String> {
    let number = value
        .as_f64()
        .ok_or_else(|| type_mismatch(value, "a number"))?;
    Ok(if number.fract() == 0.0 {
        number as u64
    } else {
        0
    })
}

fn invalid_value(error: impl fmt::Display) -> String {
    format!("is refused: {error}")
}

fn type_mismatch(value: &Value, expected: &str) -> String {
    let found = match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a text",
        Value::Array(_) => "a list",
        Value::Object(_) => "nested",
    };
    format!("is {found} and not {expected}")
}

#[cfg(test)]
mod tests;
