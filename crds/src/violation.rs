//! A fault in a policy document.

use std::fmt;

/// A fault in a document. It never contains a value, because the value may be a password in the wrong field.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The field at fault, as in `spec.lease.ttl` or `spec.keys.allow[2]`; empty for the whole document.
    pub path: String,
    /// The fault or the requirement, as the rest of a sentence that begins with the path.
    pub message: String,
}

impl Violation {
    pub(crate) fn new(path: impl Into<String>, message: impl Into<String>) -> Self {
        let (path, message) = (path.into(), message.into());
        Self { path, message }
    }

    /// A field that does not exist. Its name is from the document, so it is shortened and escaped to fit into a log line.
    pub(crate) fn unknown(prefix: &str, name: &str) -> Self {
        let name: String = name.chars().take(64).flat_map(char::escape_debug).collect();
        Self::new(format!("{prefix}{name}"), "is not a field")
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
