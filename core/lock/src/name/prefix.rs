//! The start of the keys that a list covers.

use std::str::FromStr;

use super::{InvalidNameError, Key, check_length, check_no_control_chars};

/// The start of a [`Key`]: up to 253 bytes of UTF-8 without control characters. It is text, and not
/// a pattern. The default is the empty prefix, which every key has.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyPrefix(String);

impl KeyPrefix {
    /// Returns the prefix as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether `key` starts with this prefix.
    pub fn matches(&self, key: &Key) -> bool {
        key.as_str().starts_with(&self.0)
    }
}

impl FromStr for KeyPrefix {
    type Err = InvalidNameError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if !text.is_empty() {
            check_length(text, Key::MAX_LEN)?;
        }
        check_no_control_chars(text)?;
        Ok(Self(text.into()))
    }
}
