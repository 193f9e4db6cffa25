//! Validated names (keys, policies, namespaces, owners and occurrences) and hold ids.

use std::{fmt, str::FromStr, sync::Arc};

use siphasher::sip::SipHasher24;

use crate::invisible::StrayCharacter;
pub use prefix::KeyPrefix;

pub mod percent;
mod prefix;

/// The name of a lock within a policy.
///
/// A key is 1 to 253 bytes of UTF-8 without control characters. No `/`-separated segment may be `.`
/// or `..`, because HTTP clients and proxies resolve those in a URL path. Keys are compared byte by
/// byte, without case folding or Unicode normalization.
///
/// Cloning a key is cheap.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Arc<str>);

/// The reason why a string is not a valid [`Key`], [`PolicyName`], [`Namespace`], [`Owner`] or
/// [`Occurrence`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidNameError {
    /// The string is empty.
    #[error("it is empty")]
    Empty,
    /// The string has more bytes than allowed.
    #[error("it has {length} bytes, but at most {max} are allowed")]
    TooLong {
        /// The actual length in bytes.
        length: usize,
        /// The maximum length in bytes.
        max: usize,
    },
    /// The string contains a byte that is not allowed.
    #[error("the byte at offset {offset} is not one of {allowed}")]
    InvalidByte {
        /// The zero-based offset of the byte.
        offset: usize,
        /// A description of the bytes that are allowed at that offset.
        allowed: &'static str,
    },
    /// The string contains a control character.
    #[error("there is a control character at offset {offset}")]
    ControlCharacter {
        /// The zero-based byte offset of the character.
        offset: usize,
    },
    /// A key contains the segment `.` or `..`.
    #[error("the segment at offset {offset} is \".\" or \"..\"")]
    DotSegment {
        /// The zero-based byte offset of the segment.
        offset: usize,
    },
}

impl Key {
    /// The maximum length of a key, in bytes.
    pub const MAX_LEN: usize = 253;

    /// Validates a key.
    ///
    /// # Errors
    /// Fails if the key is empty or too long, or contains a control character or a dot segment.
    pub fn try_new(key: &str) -> Result<Self, InvalidNameError> {
        check_length(key, Self::MAX_LEN)?;
        check_no_control_chars(key)?;

        let mut offset = 0;
        for segment in key.split('/') {
            if matches!(segment, "." | "..") {
                return Err(InvalidNameError::DotSegment { offset });
            }
            offset += segment.len() + 1;
        }

        Ok(Self(key.into()))
    }

    /// Finds an invisible character at either end of a segment. In a key that somebody has typed,
    /// that is most likely a mistake.
    pub fn stray_character(&self) -> Option<StrayCharacter> {
        self.0.split('/').find_map(StrayCharacter::find)
    }

    /// Returns the key as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

fn check_length(name: &str, max: usize) -> Result<(), InvalidNameError> {
    match name.len() {
        0 => Err(InvalidNameError::Empty),
        length if length > max => Err(InvalidNameError::TooLong { length, max }),
        _ => Ok(()),
    }
}

fn check_no_control_chars(name: &str) -> Result<(), InvalidNameError> {
    match name.find(char::is_control) {
        Some(offset) => Err(InvalidNameError::ControlCharacter { offset }),
        None => Ok(()),
    }
}

fn check_bytes(
    name: &str,
    allowed: &'static str,
    is_allowed: impl Fn(u8) -> bool,
) -> Result<(), InvalidNameError> {
    match name.bytes().position(|byte| !is_allowed(byte)) {
        Some(offset) => Err(InvalidNameError::InvalidByte { offset, allowed }),
        None => Ok(()),
    }
}

/// The name of a `LockPolicy`. This is a DNS subdomain name as Kubernetes defines it: 1 to 253
/// bytes of `[a-z0-9.-]`, starting and ending with a letter or digit.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PolicyName(Arc<str>);

impl std::borrow::Borrow<str> for PolicyName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl PolicyName {
    /// Validates a policy name.
    ///
    /// # Errors
    /// Fails if the name is empty or too long, or contains a byte that is not allowed.
    pub fn try_new(name: &str) -> Result<Self, InvalidNameError> {
        let max_len = 253;
        let allow_dots = true;
        check_kubernetes_name(name, max_len, allow_dots).map(|()| Self(name.into()))
    }

    /// Returns the name as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The Kubernetes namespace of a policy. This is a DNS label: 1 to 63 bytes of `[a-z0-9-]`,
/// starting and ending with a letter or digit.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Namespace(Arc<str>);

impl Namespace {
    /// Validates a namespace.
    ///
    /// # Errors
    /// Fails if the name is empty or too long, or contains a byte that is not allowed.
    pub fn try_new(name: &str) -> Result<Self, InvalidNameError> {
        let max_len = 63;
        let allow_dots = false;
        check_kubernetes_name(name, max_len, allow_dots).map(|()| Self(name.into()))
    }

    /// Returns the namespace as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

fn check_kubernetes_name(
    name: &str,
    max_len: usize,
    allow_dots: bool,
) -> Result<(), InvalidNameError> {
    let allowed = if allow_dots {
        "[a-z0-9.-]"
    } else {
        "[a-z0-9-]"
    };
    let is_alphanumeric = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();

    check_length(name, max_len)?;
    check_bytes(name, allowed, |byte| {
        is_alphanumeric(byte) || byte == b'-' || (allow_dots && byte == b'.')
    })?;

    let bytes = name.as_bytes();
    for offset in [0, bytes.len() - 1] {
        if !is_alphanumeric(bytes[offset]) {
            return Err(InvalidNameError::InvalidByte {
                offset,
                allowed: "[a-z0-9] at the start and the end",
            });
        }
    }

    Ok(())
}

/// The display name of a holder, chosen by the caller: 1 to 128 bytes of UTF-8 without control
/// characters. It is for display only, and no decision depends on it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner(Arc<str>);

impl Owner {
    /// The maximum length of an owner's name, in bytes.
    pub const MAX_LEN: usize = 128;

    /// Validates an owner's name.
    ///
    /// # Errors
    /// Fails if the name is empty or too long, or contains a control character.
    pub fn try_new(name: &str) -> Result<Self, InvalidNameError> {
        check_length(name, Self::MAX_LEN)?;
        check_no_control_chars(name)?;
        Ok(Self(name.into()))
    }

    /// Returns the name as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The name of one run of a job, such as a date: up to 128 bytes of UTF-8 without control
/// characters. Names are compared byte by byte, and have no order.
///
/// The default is the empty name, for a key that itself names a single run.
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct Occurrence(Arc<str>);

impl Occurrence {
    /// The maximum length of an occurrence's name, in bytes.
    pub const MAX_LEN: usize = 128;

    /// Validates an occurrence's name.
    ///
    /// # Errors
    /// Fails if the name is too long, or contains a control character.
    pub fn try_new(name: &str) -> Result<Self, InvalidNameError> {
        if !name.is_empty() {
            check_length(name, Self::MAX_LEN)?;
        }
        check_no_control_chars(name)?;
        Ok(Self(name.into()))
    }

    /// Returns the name as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether this is the empty name.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromStr for Occurrence {
    type Err = InvalidNameError;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::try_new(name)
    }
}

/// Implements `Display` and `Debug` by delegating to the inner string.
macro_rules! impl_fmt_as_str {
    ($($name:ident),*) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }
    )*};
}
impl_fmt_as_str!(Key, PolicyName, Namespace, Owner, Occurrence);

/// The id of one attempt to acquire a key. Backends use it to recognize the holder.
///
/// Ids are unique across all sidecars, and never reused. A retry after a lost response keeps the
/// id, so that it can discover the outcome of the earlier call. A new attempt gets a new id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HoldId(u128);

impl HoldId {
    /// Creates an id from its 128 bits.
    pub const fn from_bits(bits: u128) -> Self {
        Self(bits)
    }

    /// Returns the id's 128 bits.
    pub const fn bits(self) -> u128 {
        self.0
    }

    /// Returns the upper 64 bits, which identify the process that generated the id.
    pub const fn process(self) -> u64 {
        (self.0 >> 64) as u64
    }

    /// Parses an id from 32 hexadecimal digits, as written by its [`fmt::Display`] implementation.
    pub fn parse(text: &str) -> Option<Self> {
        (text.len() == 32)
            .then(|| u128::from_str_radix(text, 16).ok())
            .flatten()
            .map(Self)
    }
}

impl FromStr for HoldId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text).ok_or("an ID must be 32 hexadecimal digits")
    }
}

impl FromStr for Owner {
    type Err = InvalidNameError;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::try_new(name)
    }
}

/// Formats the id as 32 lowercase hexadecimal digits.
impl fmt::Display for HoldId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for HoldId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Generates the [`HoldId`]s of one slot.
///
/// The upper 64 bits of an id identify the process. The lower ones are the slot's 32-bit number and
/// a 32-bit attempt counter, encrypted with a secret. So they are unique, and somebody who
/// overhears a handover cannot predict the id with which to forge another (invariant: Mutual
/// exclusion).
#[derive(Clone)]
pub struct HoldIdGenerator {
    process: u64,
    secret: [u8; 16],
    slot: u32,
    attempts: u32,
}

impl HoldIdGenerator {
    /// Four rounds are secure only for about 2^16 ids (Patarin, "Security of Random Feistel Schemes
    /// with 5 or More Rounds", CRYPTO 2004).
    const FEISTEL_ROUNDS: u64 = 8;

    /// Creates the generator for one slot.
    ///
    /// `process` and `secret` must be drawn from the system's random source when the process
    /// starts. `slot` must be unique within the process, even for a slot that replaces an earlier
    /// one with the same key.
    pub const fn new(process: u64, secret: [u8; 16], slot: u32) -> Self {
        Self {
            process,
            secret,
            slot,
            attempts: 0,
        }
    }

    /// Returns a new id.
    pub fn next_id(&mut self) -> HoldId {
        self.attempts = self.attempts.wrapping_add(1);
        let encrypted = self.encrypt(self.slot, self.attempts);
        HoldId(u128::from(self.process) << 64 | u128::from(encrypted))
    }

    /// Permutes 64 bits with a Feistel network, whose round function is SipHash.
    fn encrypt(&self, left: u32, right: u32) -> u64 {
        let hasher = SipHasher24::new_with_key(&self.secret);
        let mut left = u64::from(left);
        let mut right = u64::from(right);

        for round in 0..Self::FEISTEL_ROUNDS {
            let input = round << 32 | right;
            left ^= hasher.hash(&input.to_le_bytes()) >> 32;
            std::mem::swap(&mut left, &mut right);
        }

        left << 32 | right
    }
}

/// Leaves out the secret.
impl fmt::Debug for HoldIdGenerator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HoldIdGenerator")
            .field("process", &self.process)
            .field("slot", &self.slot)
            .field("attempts", &self.attempts)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_kept_unchanged() {
        let longest = "k".repeat(Key::MAX_LEN);
        for key in [
            "a",
            "account/42",
            "A.b_c:d/e@f-g",
            "...",
            "a/.b",
            "1/2/3",
            "ann+x@example.com",
            "America/Port-au-Prince",
            "https://example.com/?a=b&c#d",
            " {a}|%2F\\\"*",
            "\u{e9}",
            "e\u{301}",
            "\u{1f512}",
            "/a//",
            longest.as_str(),
        ] {
            assert_eq!(Key::try_new(key).unwrap().as_str(), key);
        }
    }

    #[test]
    fn invalid_keys_are_rejected_with_the_offset() {
        let long = "k".repeat(Key::MAX_LEN + 1);
        let table = [
            ("", "empty"),
            (long.as_str(), "254 bytes"),
            ("a\0", "offset 1"),
            ("a\r\n", "offset 1"),
            ("\u{e9}\u{7f}", "offset 2"),
            ("a\u{85}", "offset 1"),
            ("a/../b", "offset 2"),
            ("./a", "offset 0"),
            ("a//..", "offset 3"),
        ];

        for (key, expected) in table {
            let error = Key::try_new(key).unwrap_err().to_string();
            assert!(error.contains(expected), "{key:?}: {error}");
        }
    }

    #[test]
    fn policy_names_follow_the_rules_of_kubernetes() {
        for name in ["a", "payments", "a-b.c", "0"] {
            assert!(PolicyName::try_new(name).is_ok(), "{name}");
        }

        for name in ["", "A", "-a", "a-", ".a", "a_b", "a/b"] {
            assert!(PolicyName::try_new(name).is_err(), "{name}");
            assert!(Namespace::try_new(name).is_err(), "{name}");
        }

        assert!(
            Namespace::try_new("a.b").is_err(),
            "a namespace is one label"
        );
    }

    #[test]
    fn owner_names_must_be_short_and_printable() {
        assert!(Owner::try_new("worker 1 (blue)").is_ok());
        for invalid in ["", "a\nb", "\u{7f}", &"o".repeat(Owner::MAX_LEN + 1)] {
            assert!(Owner::try_new(invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn hold_ids_are_unique_and_can_be_parsed() {
        let mut ids = HoldIdGenerator::new(0xfeed, [0; 16], 3);
        let one = ids.next_id();
        let two = ids.next_id();

        assert_ne!(one, two);
        assert_ne!(one, HoldIdGenerator::new(0xfeed, [0; 16], 4).next_id());
        assert_ne!(one, HoldIdGenerator::new(0xbeef, [0; 16], 3).next_id());

        assert_eq!(HoldId::parse(&one.to_string()), Some(one));
        assert_eq!(HoldId::parse("12"), None);
        assert_eq!(HoldId::parse(&"g".repeat(32)), None);
    }

    #[test]
    fn each_of_the_lower_bits_of_an_id_depends_on_the_secret() {
        let mut differing_bits = 0;
        let mut ours = HoldIdGenerator::new(0xfeed, [1; 16], 3);
        let mut guessed = HoldIdGenerator::new(0xfeed, [2; 16], 3);
        for _ in 0..32 {
            differing_bits |= ours.next_id().bits() ^ guessed.next_id().bits();
        }

        assert_eq!(differing_bits, u128::from(u64::MAX));
        assert_eq!(ours.next_id().process(), 0xfeed);
    }
}
