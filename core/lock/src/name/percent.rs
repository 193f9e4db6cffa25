//! Percent-encoding (RFC 3986, section 2.1), which writes a byte as `%` and two hexadecimal digits.

use std::borrow::Cow;

use percent_encoding::{
    AsciiSet, CONTROLS, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode,
};

const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
const ESCAPED_IN_WORD: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// The reason why a string cannot be percent-decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PercentDecodeError {
    /// A `%` is not followed by two hexadecimal digits.
    #[error("a % is not followed by two hexadecimal digits")]
    InvalidEscape,
    /// The decoded bytes are not UTF-8.
    #[error("it is not valid UTF-8")]
    InvalidUtf8,
}

/// Encodes `%` and every byte that is not printable ASCII, and leaves all other bytes unchanged.
/// Different inputs always give different outputs.
pub fn encode(text: &str) -> Cow<'_, str> {
    utf8_percent_encode(text, ESCAPED).into()
}

/// Like [`encode`], but the result has only the bytes `[A-Za-z0-9._%-]`. It needs no quoting in a
/// list of fields or in a SQL string.
pub fn encode_word(text: &str) -> Cow<'_, str> {
    utf8_percent_encode(text, ESCAPED_IN_WORD).into()
}

/// Decodes one level of percent-encoding, so `%2525` becomes `%25`.
///
/// # Errors
/// Fails if an escape sequence is invalid, or if the decoded bytes are not UTF-8.
pub fn decode(text: &str) -> Result<Cow<'_, str>, PercentDecodeError> {
    // The library leaves an invalid escape as it is, so `%zz` and `%25zz` would be the same name.
    let starts_with_digits = |rest: &str| {
        let digits = rest.as_bytes().first_chunk::<2>();
        digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
    };
    if !text.split('%').skip(1).all(starts_with_digits) {
        return Err(PercentDecodeError::InvalidEscape);
    }

    percent_decode_str(text)
        .decode_utf8()
        .map_err(|_| PercentDecodeError::InvalidUtf8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_text_can_be_decoded() {
        for (text, expected) in [
            ("account/42", "account/42"),
            ("a b=c+d|e{f}", "a b=c+d|e{f}"),
            ("100%", "100%25"),
            ("%25", "%2525"),
            ("\u{e4}", "%C3%A4"),
            ("a\u{308}", "a%CC%88"),
        ] {
            let encoded = encode(text);
            assert_eq!(encoded, expected);
            assert_eq!(decode(&encoded).as_deref(), Ok(text));
        }

        for (invalid, error) in [
            ("%", PercentDecodeError::InvalidEscape),
            ("a%2", PercentDecodeError::InvalidEscape),
            ("a%zz", PercentDecodeError::InvalidEscape),
            ("a%+1", PercentDecodeError::InvalidEscape),
            ("%ff", PercentDecodeError::InvalidUtf8),
        ] {
            assert_eq!(decode(invalid), Err(error), "{invalid}");
        }
    }
}
