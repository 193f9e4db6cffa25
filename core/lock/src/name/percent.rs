//! Percent-encoding (RFC 3986, section 2.1), which writes a byte as `%` and two hexadecimal digits.

use std::{borrow::Cow, fmt::Write as _};

/// The reason why a string cannot be percent-decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PercentDecodeError {
    /// A `%` is not followed by two hexadecimal digits.
    #[error("a % is not followed by two hexadecimal digits")]
    InvalidEscape,
    /// The decoded bytes are not UTF-8.
    #[error("its bytes are not UTF-8")]
    InvalidUtf8,
}

/// Encodes `%` and every byte that is not printable ASCII, and leaves all other bytes unchanged.
/// Different inputs always give different outputs.
pub fn encode(text: &str) -> Cow<'_, str> {
    let is_kept = |byte: u8| matches!(byte, b' '..=b'~') && byte != b'%';
    if text.bytes().all(is_kept) {
        return Cow::Borrowed(text);
    }

    let mut encoded = String::with_capacity(text.len() * 2);
    for byte in text.bytes() {
        if is_kept(byte) {
            encoded.push(char::from(byte));
        } else {
            // Writing to a `String` cannot fail.
            let _ = write!(encoded, "%{byte:02X}");
        }
    }
    Cow::Owned(encoded)
}

/// Decodes one level of percent-encoding, so `%2525` becomes `%25`.
///
/// # Errors
/// Fails if an escape sequence is invalid, or if the decoded bytes are not UTF-8.
pub fn decode(text: &str) -> Result<Cow<'_, str>, PercentDecodeError> {
    let mut parts = text.split('%');
    let mut decoded = match parts.next() {
        Some(first) if first.len() < text.len() => first.as_bytes().to_vec(),
        _ => return Ok(Cow::Borrowed(text)),
    };

    // Each remaining part starts with the two digits of an escape sequence.
    for part in parts {
        let (digits, rest) = part
            .as_bytes()
            .split_first_chunk::<2>()
            .ok_or(PercentDecodeError::InvalidEscape)?;
        let hex_value = |byte: u8| {
            char::from(byte)
                .to_digit(16)
                .ok_or(PercentDecodeError::InvalidEscape)
        };
        let byte = hex_value(digits[0])? << 4 | hex_value(digits[1])?;
        decoded.push(u8::try_from(byte).unwrap_or_default());
        decoded.extend_from_slice(rest);
    }

    String::from_utf8(decoded)
        .map(Cow::Owned)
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
