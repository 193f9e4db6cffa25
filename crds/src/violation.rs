//! Validation errors in a policy document.

use std::fmt;

use pawl_lock::invisible::StrayCharacter;
use serde_json::Value;

/// How many characters of an unknown field's name are reported.
const MAX_REPORTED_NAME_CHARS: usize = 64;

/// One validation error in a policy document.
///
/// It never quotes the offending value, which could be a password that was put in the wrong field.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The path of the invalid field, such as `spec.lease.ttl` or `spec.keys.allow[2]`. Empty if
    /// the error concerns the whole document.
    pub path: String,
    /// What is wrong, phrased to follow the path, such as `must be an object`.
    pub message: String,
}

impl Violation {
    pub(crate) fn new(path: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            path: path.into(),
            message: message.into(),
        }
    }

    /// Adds that the field's value in `document` starts or ends with an invisible character.
    pub(crate) fn with_stray_character(mut self, document: &Value) -> Self {
        let pointer = format!("/{}", self.path.replace(['.', '['], "/").replace(']', ""));
        let text = document.pointer(&pointer).and_then(Value::as_str);
        if let Some(stray) = text.and_then(StrayCharacter::find) {
            self.message = format!("{}; its value {stray}", self.message);
        }
        self
    }

    /// Reports an unknown field. Its name is untrusted input, so it is truncated and escaped to
    /// make it safe for a log line.
    pub(crate) fn unknown_field(prefix: &str, name: &str) -> Self {
        let name: String = name
            .chars()
            .take(MAX_REPORTED_NAME_CHARS)
            .flat_map(char::escape_debug)
            .collect();
        Self::new(format!("{prefix}{name}"), "is not a known field")
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.path.is_empty() {
            f.write_str(&self.message)
        } else {
            write!(f, "{}: {}", self.path, self.message)
        }
    }
}
