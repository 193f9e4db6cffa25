//! Parses a policy that is meant for `kubectl apply`.
//!
//! kubectl reads YAML 1.1, in which more unquoted values are booleans and numbers than in a
//! sidecar's policy file.

use std::sync::LazyLock;

use regex_lite::Regex;
use serde_saphyr::granit_parser::{self, Event, Parser, ScalarStyle};

use super::{
    MAX_DOCUMENT_BYTES, PolicyParseError, parse_document, parse_document_at,
    position::DocumentOffset,
};
use crate::{LockPolicy, validate::validate};

/// The booleans and nulls of <https://yaml.org/type/>.
const KEYWORDS: [&str; 26] = [
    "y", "Y", "yes", "Yes", "YES", "n", "N", "no", "No", "NO", "true", "True", "TRUE", "false",
    "False", "FALSE", "on", "On", "ON", "off", "Off", "OFF", "null", "Null", "NULL", "~",
];

/// Matches kubectl's numbers, once their underscores are removed. It has none in base 60.
static NUMBER: LazyLock<Regex> = LazyLock::new(|| {
    let with_base = "0x[0-9a-f]+|0o[0-7]+|0b[-+]?[01]+";
    let decimal = r"(\.[0-9]+|[0-9]+(\.[0-9]*)?)(e[-+]?[0-9]+)?";
    Regex::new(&format!("(?i)^[-+]?({with_base}|{decimal})$")).expect("the pattern is valid")
});

/// Like [`parse`](super::parse), but also rejects a string that kubectl would read as something
/// else.
///
/// `text` is a part of a file, such as an item of a `List`. It starts at `line` and `column`, which
/// count from 1. Errors give positions in that file.
///
/// # Errors
/// Returns a [`PolicyParseError`] if the input is malformed or is not a valid policy.
pub fn parse_manifest(
    text: &str,
    line: usize,
    column: usize,
) -> Result<LockPolicy, PolicyParseError> {
    // The first key of a block must be indented like the others. Between braces, nothing need be.
    let columns = column.saturating_sub(1);
    let indent = if text.starts_with('{') {
        0
    } else {
        columns.min(MAX_DOCUMENT_BYTES)
    };
    let text = " ".repeat(indent) + text;
    let offset = DocumentOffset {
        lines: line.saturating_sub(1) as u64,
        columns: (columns - indent) as u64,
    };

    // This comes first, because quotes would not help in a field that needs a number.
    let document = parse_document_at(&text, offset)?;
    let policy = validate(&document).map_err(PolicyParseError::Invalid)?;

    check_quotes(&text, offset)?;
    Ok(policy)
}

/// Fails at the first string of a well-formed document that needs quotes for kubectl.
fn check_quotes(text: &str, offset: DocumentOffset) -> Result<(), PolicyParseError> {
    let options = granit_parser::options! { emit_comments: false };
    for (event, span) in Parser::new_from_str_with_options(text, options).map_while(Result::ok) {
        if let Event::Scalar(value, ScalarStyle::Plain, _, None) = event
            && !is_string_for_kubectl(&value)
            && parse_document(&value).is_ok_and(|parsed| parsed.is_string())
        {
            let (line, column) = (span.start.line() as u64, span.start.col() as u64 + 1);
            return Err(PolicyParseError::Unquoted(offset.describe(line, column)));
        }
    }
    Ok(())
}

fn is_string_for_kubectl(unquoted: &str) -> bool {
    let is_number = !unquoted.starts_with('_') && NUMBER.is_match(&unquoted.replace('_', ""));
    !is_number && !KEYWORDS.contains(&unquoted)
}
