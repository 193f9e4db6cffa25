//! The secret id of a lease.

use std::fmt;

use rand::Rng;

/// The secret id of a lease, which consists of 128 random bits.
///
/// Anyone who knows the id can renew and release the lease, so it is never logged in full or used
/// as a metric label. `Debug` prints only the first four hexadecimal digits, and
/// [`LeaseId::to_hex`] is the only way to get all of them.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct LeaseId([u8; 16]);

impl LeaseId {
    /// The length of an id in hexadecimal digits.
    pub const HEX_LEN: usize = 32;

    /// Generates an id with the thread-local cryptographic random number generator.
    pub fn random() -> Self {
        let mut bytes = [0; 16];
        rand::rng().fill_bytes(&mut bytes);
        Self(bytes)
    }

    /// Parses the output of [`LeaseId::to_hex`]. Returns `None` unless the input is exactly 32
    /// lowercase hexadecimal digits.
    pub fn parse(text: &str) -> Option<Self> {
        let text: &[u8; Self::HEX_LEN] = text.as_bytes().try_into().ok()?;

        let mut bytes = [0; 16];
        for (byte, pair) in bytes.iter_mut().zip(text.as_chunks::<2>().0) {
            *byte = parse_hex_digit(pair[0])? << 4 | parse_hex_digit(pair[1])?;
        }
        Some(Self(bytes))
    }

    /// Returns the full id as 32 lowercase hexadecimal digits. The result is secret, and must be
    /// sent only to the lease's owner.
    pub fn to_hex(self) -> String {
        const HEX_DIGITS: &[u8; 16] = b"0123456789abcdef";

        let mut text = String::with_capacity(Self::HEX_LEN);
        for byte in self.0 {
            text.push(char::from(HEX_DIGITS[usize::from(byte >> 4)]));
            text.push(char::from(HEX_DIGITS[usize::from(byte & 0x0f)]));
        }
        text
    }
}

fn parse_hex_digit(byte: u8) -> Option<u8> {
    match byte {
        b'0'..=b'9' => Some(byte - b'0'),
        b'a'..=b'f' => Some(byte - b'a' + 10),
        _ => None,
    }
}

impl fmt::Debug for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:02x}{:02x}…", self.0[0], self.0[1])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hex_round_trips_and_other_strings_are_rejected() {
        let id = LeaseId::random();
        let text = id.to_hex();

        assert_eq!(LeaseId::parse(&text), Some(id));
        assert_ne!(LeaseId::random(), id);

        for invalid in [
            "",
            &text[1..],
            &format!("{text}0"),
            &text.to_uppercase().replace(char::is_numeric, "A"),
        ] {
            assert_eq!(LeaseId::parse(invalid), None, "{invalid}");
        }
        assert_eq!(
            LeaseId::parse("éééééééééééééééé"),
            None,
            "32 bytes, but not hexadecimal digits"
        );
    }

    #[test]
    fn debug_shows_four_digits_at_most() {
        let id = LeaseId::random();
        assert_eq!(format!("{id:?}"), format!("{}…", &id.to_hex()[..4]));
    }
}
