//! The encoding of keys and owners in the tables.
//!
//! Both are percent-encoded to printable ASCII, because the database's encoding may not be UTF-8.

use std::borrow::Cow;

use pawl_lock::{Key, Owner, name::percent};

/// Encodes a key for storage.
pub(super) fn encode_key(key: &Key) -> Cow<'_, str> {
    percent::encode(key.as_str())
}

/// Reverses [`encode_key`]. Returns `None` if the string is not a valid encoded key.
pub(super) fn decode_key(encoded: &str) -> Option<Key> {
    Key::try_new(&percent::decode(encoded).ok()?).ok()
}

/// Encodes an owner for storage.
pub(super) fn encode_owner(owner: &Owner) -> Cow<'_, str> {
    percent::encode(owner.as_str())
}

/// Reverses [`encode_owner`]. Returns `None` if the string is not a valid encoded owner.
pub(super) fn decode_owner(encoded: &str) -> Option<Owner> {
    Owner::try_new(&percent::decode(encoded).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::scope::tricky_key_pairs;

    #[test]
    fn plain_keys_are_stored_unchanged() {
        let key = Key::try_new("AZaz09._:/@-").unwrap();
        assert_eq!(encode_key(&key), key.as_str());
    }

    #[test]
    fn owners_are_stored_in_ascii() {
        let owner = Owner::try_new("J\u{f6}rg (50%)").unwrap();
        assert_eq!(encode_owner(&owner), "J%C3%B6rg (50%25)");
        assert_eq!(decode_owner(&encode_owner(&owner)), Some(owner));
    }

    proptest! {
        #[test]
        fn distinct_keys_have_distinct_ascii_encodings((one, other) in tricky_key_pairs()) {
            prop_assert_ne!(encode_key(&one), encode_key(&other));
            prop_assert!(encode_key(&one).is_ascii());
            prop_assert_eq!(decode_key(&encode_key(&one)), Some(one));
        }
    }
}
