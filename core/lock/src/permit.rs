//! The keys of a semaphore, which lets at most N owners work at a time.
//!
//! Each *permit* is an ordinary exclusive key. Permit 0 of the *base key* `gpu` is `gpu` itself,
//! and the others are `gpu~1`, `gpu~2` and so on. The keys do not depend on N, so callers that
//! disagree on N never exceed the largest one, and a plain lock is a semaphore with one permit.
//!
//! Waiters queue for a *gate*, such as the key `gpu~q3` for three permits. Only its holder waits
//! for the permits. Each N has its own gate, so that nobody queues behind a waiter that cannot use
//! all of its permits.

use std::str::FromStr;

use crate::name::{InvalidNameError, Key};

/// Separates the base key from the number of a permit.
const SEPARATOR: char = '~';
/// Precedes the number of permits in the key of a gate.
const GATE_MARKER: char = 'q';

/// The number of permits of a semaphore, from 1 to [`PermitCount::MAX`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PermitCount(u8);

/// The error for a value that is not a valid [`PermitCount`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("is not a whole number from 1 to {}", PermitCount::MAX)]
pub struct InvalidPermitCountError;

impl PermitCount {
    /// The largest number of permits.
    pub const MAX: u8 = 64;

    /// Validates a number of permits.
    ///
    /// # Errors
    /// Fails if it is zero or above [`Self::MAX`].
    pub fn try_new(count: u64) -> Result<Self, InvalidPermitCountError> {
        match u8::try_from(count) {
            Ok(count @ 1..=Self::MAX) => Ok(Self(count)),
            _ => Err(InvalidPermitCountError),
        }
    }

    /// Returns the number.
    pub const fn get(self) -> u8 {
        self.0
    }
}

impl FromStr for PermitCount {
    type Err = InvalidPermitCountError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::try_new(text.parse().map_err(|_| InvalidPermitCountError)?)
    }
}

/// The keys that make up a semaphore.
///
/// ```
/// # use pawl_lock::{Key, permit::SemaphoreKeys};
/// let keys = SemaphoreKeys::new(&Key::try_new("gpu")?, "3".parse()?)?;
///
/// let names: Vec<_> = keys.permits.iter().map(Key::as_str).collect();
/// assert_eq!(names, ["gpu", "gpu~1", "gpu~2"]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SemaphoreKeys {
    /// The key of each permit, indexed by its number. Never empty.
    pub permits: Vec<Key>,
    /// The key of the gate. A single permit has none, because its own queue orders the waiters.
    pub gate: Option<Key>,
}

impl SemaphoreKeys {
    /// Derives the keys from the base key.
    ///
    /// # Errors
    /// Fails if the base key is too long for the suffixes.
    pub fn new(base: &Key, count: PermitCount) -> Result<Self, InvalidNameError> {
        let with_suffix = |suffix: &str| with_suffix(base, suffix);

        let mut permits = vec![base.clone()];
        for number in 1..count.get() {
            permits.push(with_suffix(&number.to_string())?);
        }
        let gate = (count.get() > 1).then(|| with_suffix(&format!("{GATE_MARKER}{}", count.get())));

        Ok(Self {
            permits,
            gate: gate.transpose()?,
        })
    }
}

/// Returns the base key if `key` has the suffix of a permit or of a gate.
pub fn base_key(key: &str) -> Option<&str> {
    let (base, suffix) = key.rsplit_once(SEPARATOR)?;
    let (digits, mut numbers) = match suffix.strip_prefix(GATE_MARKER) {
        Some(count) => (count, 2..=PermitCount::MAX),
        None => (suffix, 1..=PermitCount::MAX - 1),
    };

    numbers
        .any(|number| number.to_string() == digits)
        .then_some(base)
}

/// Returns every key that [belongs to](belongs_to) `base`, for any number of permits.
pub fn related_keys(base: &Key) -> impl Iterator<Item = Key> {
    let permits = (1..PermitCount::MAX).map(|number| number.to_string());
    let gates = (2..=PermitCount::MAX).map(|count| format!("{GATE_MARKER}{count}"));

    let suffixed = permits.chain(gates).flat_map(|it| with_suffix(base, &it));
    std::iter::once(base.clone()).chain(suffixed)
}

fn with_suffix(base: &Key, suffix: &str) -> Result<Key, InvalidNameError> {
    Key::try_new(&format!("{base}{SEPARATOR}{suffix}"))
}

/// Returns whether `key` is `base` itself, one of its permits, or one of its gates.
pub fn belongs_to(key: &str, base: &str) -> bool {
    key == base || base_key(key) == Some(base)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_related_keys_are_those_of_every_semaphore() {
        let base = Key::try_new("gpu").unwrap();
        let mut expected = std::collections::BTreeSet::new();
        for count in 1..=PermitCount::MAX {
            let keys = keys("gpu", count.into()).unwrap();
            expected.extend(keys.permits.into_iter().chain(keys.gate));
        }

        let mut related: Vec<Key> = related_keys(&base).collect();
        related.sort();
        assert_eq!(related, Vec::from_iter(expected));
    }

    fn keys(base: &str, count: u64) -> Result<SemaphoreKeys, InvalidNameError> {
        SemaphoreKeys::new(
            &Key::try_new(base).unwrap(),
            PermitCount::try_new(count).unwrap(),
        )
    }

    #[test]
    fn only_derived_keys_have_a_base_key() {
        let SemaphoreKeys { permits, gate } = keys("a~1", 64).unwrap();
        for derived in permits[1..].iter().chain(&gate) {
            assert_eq!(base_key(derived.as_str()), Some("a~1"));
        }

        for other in [
            "a", "a~", "a~0", "a~01", "a~+1", "a~64", "a~q", "a~q1", "a~1/b",
        ] {
            assert_eq!(base_key(other), None, "{other}");
        }
    }

    #[test]
    fn the_longest_base_key_depends_on_the_count() {
        for (count, max_len) in [(1, 253), (2, 250), (9, 250), (10, 249), (64, 249)] {
            assert!(keys(&"k".repeat(max_len), count).is_ok(), "{count}");
            if max_len < Key::MAX_LEN {
                assert!(keys(&"k".repeat(max_len + 1), count).is_err(), "{count}");
            }
        }
    }
}
