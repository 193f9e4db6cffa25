//! Parses policy files. A file contains a single YAML or JSON document without duplicate keys.

use std::fmt;

use serde::Deserialize;
use serde::de::{self, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value};

use crate::LockPolicy;
use crate::{Violation, structure, validate::validate};

/// The maximum size of a policy document, in bytes.
pub const MAX_DOCUMENT_BYTES: usize = 64 * 1024;

/// The maximum nesting depth of brackets in YAML. Parsing time is quadratic in this depth, so a
/// document that consists only of opening brackets would take seconds.
const MAX_DEPTH: usize = 100;

/// Why a document could not be parsed as a policy. The messages name fields and positions, but do
/// not quote values.
#[derive(Debug, thiserror::Error)]
pub enum PolicyParseError {
    /// The input is longer than [`MAX_DOCUMENT_BYTES`].
    #[error("the document is longer than {MAX_DOCUMENT_BYTES} bytes")]
    TooLong,
    /// Brackets are nested more than 100 levels deep.
    #[error("the document is nested too deeply")]
    TooDeep,
    /// The input contains only whitespace and comments.
    #[error("the document is empty")]
    Empty,
    /// The input contains more than one YAML document.
    #[error("found more than one document; put each policy in its own file")]
    MultipleDocuments,
    /// The input is not valid YAML or JSON, or has a duplicate key.
    #[error("failed to parse the document: {0}")]
    Syntax(String),
    /// The document is well-formed, but is not a valid policy. Contains at least one violation.
    #[error("invalid policy: {}", join_violations(.0))]
    Invalid(Vec<Violation>),
}

impl PolicyParseError {
    /// Returns the value of the `reason` metric label for this error.
    pub const fn category(&self) -> &'static str {
        match self {
            Self::TooLong => "too_long",
            Self::TooDeep => "too_deep",
            Self::Empty => "empty",
            Self::MultipleDocuments => "several",
            Self::Syntax(_) => "syntax",
            Self::Invalid(_) => "refused",
        }
    }
}

fn join_violations(violations: &[Violation]) -> String {
    violations
        .iter()
        .map(Violation::to_string)
        .collect::<Vec<_>>()
        .join("; ")
}

/// Parses a policy and checks it with [`validate`].
///
/// Input that starts with `{` is parsed as JSON, and anything else as YAML. The amount of work is
/// bounded for any input.
///
/// # Errors
/// Returns a [`PolicyParseError`] if the input is malformed or is not a valid policy.
pub fn parse(text: &str) -> Result<LockPolicy, PolicyParseError> {
    let document = parse_document(text)?;
    if document.is_null() {
        return Err(PolicyParseError::Empty);
    }

    validate(&document).map_err(PolicyParseError::Invalid)
}

/// Returns the `metadata.name` of a well-formed document, even if [`parse`] rejects it as a policy.
pub fn parse_name(text: &str) -> Option<String> {
    let document = parse_document(text).ok()?;
    document["metadata"]["name"].as_str().map(str::to_owned)
}

/// Sets the field at a dotted `path` of a document, such as `spec.lease.ttl`, from text that was
/// given on a command line.
///
/// The schema decides how the text is read: literally for a string, so that it needs no quotes, and
/// as YAML for a number, a list or an object. This never fails. If the field is unknown or the text
/// does not fit, [`validate`] reports that as it does for a file.
pub fn set_field(document: &mut Value, path: &str, text: &str) {
    let field = path.split('.').fold(document, |parent, name| {
        if !parent.is_object() {
            *parent = Map::new().into();
        }
        &mut parent[name]
    });

    let parsed = structure::is_non_string_field(path).then(|| parse_yaml(text).ok());
    *field = parsed.flatten().unwrap_or_else(|| text.into());
}

/// Parses YAML or JSON without validating it as a policy.
fn parse_document(text: &str) -> Result<Value, PolicyParseError> {
    if text.len() > MAX_DOCUMENT_BYTES {
        return Err(PolicyParseError::TooLong);
    }

    // Skip the byte order mark, if there is one.
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    if text.trim_start().starts_with('{') {
        parse_json(text)
    } else {
        parse_yaml(text)
    }
}

fn parse_json(text: &str) -> Result<Value, PolicyParseError> {
    serde_json::from_str(text)
        .map(|StrictValue(value)| value)
        .map_err(|error| PolicyParseError::Syntax(error.to_string()))
}

fn parse_yaml(text: &str) -> Result<Value, PolicyParseError> {
    if text
        .lines()
        .all(|line| line.trim().is_empty() || line.trim_start().starts_with('#'))
    {
        return Err(PolicyParseError::Empty);
    }
    if is_too_deep(text) {
        return Err(PolicyParseError::TooDeep);
    }

    let mut result = Value::Null;
    for document in serde_yaml::Deserializer::from_str(text) {
        let StrictValue(value) = StrictValue::deserialize(document)
            .map_err(|error| PolicyParseError::Syntax(error.to_string()))?;

        // Tools that join or split manifests leave a `---` at the start or the end, which produces
        // an empty document.
        if value.is_null() {
            continue;
        }
        if !result.is_null() {
            return Err(PolicyParseError::MultipleDocuments);
        }

        result = value;
    }

    Ok(result)
}

/// Returns whether more than [`MAX_DEPTH`] brackets are open at any point.
///
/// Brackets in strings and comments are counted too. That is harmless, because a policy has few of
/// them and they are usually balanced.
fn is_too_deep(text: &str) -> bool {
    let mut depth = 0_usize;
    text.bytes().any(|byte| {
        match byte {
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        depth > MAX_DEPTH
    })
}

/// A JSON value that fails to deserialize if it has duplicate keys. Common parsers silently keep
/// the last duplicate, whereas a reviewer may read only the first.
struct StrictValue(Value);

impl<'de> Deserialize<'de> for StrictValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer
            .deserialize_any(StrictValueVisitor)
            .map(StrictValue)
    }
}

struct StrictValueVisitor;

impl<'de> Visitor<'de> for StrictValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a plain value without tags")
    }

    /// Called for an empty YAML document.
    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(Value::Number(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(Value::Number(value.into()))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Value, E> {
        Number::from_f64(value)
            .map(Value::Number)
            .ok_or_else(|| E::custom("a number must be finite"))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(Value::String(value.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        while let Some(StrictValue(item)) = items.next_element()? {
            list.push(item);
        }
        Ok(Value::Array(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some(key) = entries.next_key::<String>()? {
            if object.contains_key(&key) {
                return Err(de::Error::custom(format_args!(
                    "duplicate field {}",
                    key.escape_debug()
                )));
            }

            let StrictValue(value) = entries.next_value()?;
            object.insert(key, value);
        }
        Ok(Value::Object(object))
    }
}

#[cfg(test)]
mod tests;
