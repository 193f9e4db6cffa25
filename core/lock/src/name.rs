//! Names and ids: keys, policies, owners, holds.

use std::{fmt, str::FromStr, sync::Arc};

pub mod percent;

/// The name of a lock inside a policy: 1 to 253 bytes of UTF-8 without control characters, of which no `/`-separated segment
/// is `.` or `..`, since programs on a path's way resolve these. Compared byte by byte: no case is folded and no form of
/// Unicode is normalized.
///
/// Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Arc<str>);

/// Why a text is not a [`Key`], a [`PolicyName`], a [`Namespace`] or an [`Owner`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidName {
    /// The text is empty.
    #[error("it is empty")]
    Empty,
    /// The text has more bytes than allowed.
    #[error("it has {length} bytes, but at most {most} are allowed")]
    TooLong {
        /// The length in bytes.
        length: usize,
        /// The longest length allowed.
        most: usize,
    },
    /// A byte that is not allowed.
    #[error("the byte at offset {offset} is not one of {allowed}")]
    Byte {
        /// Its offset, from 0.
        offset: usize,
        /// The bytes that are allowed there.
        allowed: &'static str,
    },
    /// A control character.
    #[error("there is a control character at offset {offset}")]
    Control {
        /// Where, in bytes from 0.
        offset: usize,
    },
    /// A segment of a key that is `.` or `..`.
    #[error("the segment at offset {offset} is \".\" or \"..\"")]
    Segment {
        /// The offset of the segment, from 0.
        offset: usize,
    },
}

impl Key {
    /// The longest key, in bytes.
    pub const MAX_LEN: usize = 253;

    /// A key.
    ///
    /// # Errors
    /// [`InvalidName`] for the first invalid byte or segment.
    pub fn try_new(key: &str) -> Result<Self, InvalidName> {
        check_length(key, Self::MAX_LEN)?;
        check_controls(key)?;
        let mut offset = 0;
        for segment in key.split('/') {
            if matches!(segment, "." | "..") {
                return Err(InvalidName::Segment { offset });
            }
            offset += segment.len() + 1;
        }
        Ok(Self(key.into()))
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

fn check_length(name: &str, most: usize) -> Result<(), InvalidName> {
    match name.len() {
        0 => Err(InvalidName::Empty),
        length if length > most => Err(InvalidName::TooLong { length, most }),
        _ => Ok(()),
    }
}

fn check_controls(name: &str) -> Result<(), InvalidName> {
    match name.find(char::is_control) {
        Some(offset) => Err(InvalidName::Control { offset }),
        None => Ok(()),
    }
}

fn check_bytes(
    name: &str,
    allowed: &'static str,
    is_allowed: impl Fn(u8) -> bool,
) -> Result<(), InvalidName> {
    match name.bytes().position(|byte| !is_allowed(byte)) {
        Some(offset) => Err(InvalidName::Byte { offset, allowed }),
        None => Ok(()),
    }
}

/// The name of a `LockPolicy`: a DNS subdomain name as Kubernetes defines it, 1 to 253 bytes of `[a-z0-9.-]` that start
/// and end with a letter or digit.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PolicyName(Arc<str>);

impl std::borrow::Borrow<str> for PolicyName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl PolicyName {
    /// A policy's name.
    ///
    /// # Errors
    /// [`InvalidName`] for the first invalid byte or segment.
    pub fn try_new(name: &str) -> Result<Self, InvalidName> {
        kubernetes_name(name, 253, true).map(|()| Self(name.into()))
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The namespace that a policy lives in: a DNS label, 1 to 63 bytes of `[a-z0-9-]`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Namespace(Arc<str>);

impl Namespace {
    /// A namespace.
    ///
    /// # Errors
    /// [`InvalidName`] for the first invalid byte or segment.
    pub fn try_new(name: &str) -> Result<Self, InvalidName> {
        kubernetes_name(name, 63, false).map(|()| Self(name.into()))
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

fn kubernetes_name(name: &str, most: usize, dots: bool) -> Result<(), InvalidName> {
    let allowed = if dots { "[a-z0-9.-]" } else { "[a-z0-9-]" };
    let is_alphanumeric = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    check_length(name, most)?;
    check_bytes(name, allowed, |byte| {
        is_alphanumeric(byte) || byte == b'-' || (dots && byte == b'.')
    })?;
    let bytes = name.as_bytes();
    for offset in [0, bytes.len() - 1] {
        if !is_alphanumeric(bytes[offset]) {
            return Err(InvalidName::Byte {
                offset,
                allowed: "[a-z0-9] at the start and the end",
            });
        }
    }
    Ok(())
}

/// The display name of a holder, chosen by the caller: 1 to 128 bytes of UTF-8 without control characters. It is
/// for display only, and no decision depends on it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner(Arc<str>);

impl Owner {
    /// The longest owner, in bytes.
    pub const MAX_LEN: usize = 128;
    /// An owner.
    ///
    /// # Errors
    /// [`InvalidName`] for the first invalid byte or segment.
    pub fn try_new(name: &str) -> Result<Self, InvalidName> {
        check_length(name, Self::MAX_LEN)?;
        check_controls(name)?;
        Ok(Self(name.into()))
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

macro_rules! shown_as_text {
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
shown_as_text!(Key, PolicyName, Namespace, Owner);

/// The id of one attempt to acquire a key, which backends compare to recognize the holder. It is unique among all
/// sidecars for all time. A retry because of a lost answer keeps the id, so that the outcome can be read back; a new
/// attempt gets a new one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HoldId(u128);

impl HoldId {
    /// An id from its 128 bits.
    pub const fn from_bits(bits: u128) -> Self {
        Self(bits)
    }

    /// The 128 bits.
    pub const fn bits(self) -> u128 {
        self.0
    }

    /// The random number of the process that made it.
    pub const fn process(self) -> u64 {
        (self.0 >> 64) as u64
    }

    /// Parses the output of [`fmt::Display`].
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
        Self::parse(text).ok_or("an id has 32 hexadecimal digits")
    }
}

impl FromStr for Owner {
    type Err = InvalidName;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::try_new(name)
    }
}

/// 32 lower-case hexadecimal digits.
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

/// Makes the [`HoldId`]s of one slot. An id consists of 64 random bits of the process, the 32-bit number of the slot
/// and a 32-bit count of its attempts.
#[derive(Clone, Debug)]
pub struct HoldIdGenerator {
    process: u64,
    slot: u32,
    attempts: u32,
}

impl HoldIdGenerator {
    /// Ids for slot number `slot` of a process. The process draws `process` from the system's random source when it
    /// starts. Each slot needs a number of its own, also one that replaces an earlier slot of the same key.
    pub const fn new(process: u64, slot: u32) -> Self {
        Self {
            process,
            slot,
            attempts: 0,
        }
    }

    /// The next id.
    pub fn next_id(&mut self) -> HoldId {
        self.attempts = self.attempts.wrapping_add(1);
        HoldId(
            u128::from(self.process) << 64
                | u128::from(self.slot) << 32
                | u128::from(self.attempts),
        )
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
    fn invalid_keys_are_refused_with_the_offset() {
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
    fn an_owner_is_printable() {
        assert!(Owner::try_new("worker 1 (blue)").is_ok());
        for wrong in ["", "a\nb", "\u{7f}", &"o".repeat(129)] {
            assert!(Owner::try_new(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn ids_of_attempts_are_unique_and_can_be_read_back() {
        let mut ids = HoldIdGenerator::new(0xfeed, 3);
        let (one, two) = (ids.next_id(), ids.next_id());
        assert_ne!(one, two);
        assert_ne!(one, HoldIdGenerator::new(0xfeed, 4).next_id());
        assert_ne!(one, HoldIdGenerator::new(0xbeef, 3).next_id());
        assert_eq!(HoldId::parse(&one.to_string()), Some(one));
        assert_eq!(HoldId::parse("12"), None);
        assert_eq!(HoldId::parse(&"g".repeat(32)), None);
    }
}
