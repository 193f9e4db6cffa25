//! Turns the bytes that a user has saved or sent into text.

use std::borrow::Cow;

use pawl_lock::invisible;

/// Decodes UTF-8, or what a byte order mark announces, and drops that mark. Returns `None` if the
/// bytes are malformed.
pub fn decode(bytes: &[u8]) -> Option<Cow<'_, str>> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    (!is_malformed).then_some(text)
}

/// Puts each `BEGIN` of a PEM file at the start of a line. The parser silently skips a section that
/// is indented, or that `cat` has put after a byte order mark or an unfinished line.
pub fn align_pem(text: &str) -> String {
    let mut aligned = String::with_capacity(2 * text.len());
    for line in text.lines().map(invisible::trim) {
        match line.split_once("-----BEGIN") {
            Some((end, begin)) if end.starts_with("-----END") => {
                aligned.extend([invisible::trim(end), "\n-----BEGIN", begin]);
            }
            _ => aligned.push_str(line),
        }
        aligned.push('\n');
    }
    aligned
}
