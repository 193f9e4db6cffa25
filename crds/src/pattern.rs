//! Matches strings against the regular expressions of the schema and its rules.

use regex_lite::Regex;

/// Returns whether `pattern` matches anywhere in `text`, like the CEL function `matches`.
///
/// `pattern` must be one of this crate's own patterns, never user input: an invalid one panics.
pub(crate) fn is_match(pattern: &str, text: &str) -> bool {
    Regex::new(pattern)
        .expect("the schema's patterns are valid, and the tests compile each of them")
        .is_match(text)
}
