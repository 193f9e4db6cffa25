//! The hash slots of a Redis Cluster.

/// The number of slots in a cluster.
pub(super) const SLOTS: u16 = 16_384;

/// The slot of a key: the hash of its tag, which is the text between the first opening brace and the next closing one. A key
/// without a tag, or with an empty one, is hashed as a whole.
pub(super) fn of(name: &str) -> u16 {
    let tag = name
        .split_once('{')
        .and_then(|(_, rest)| rest.split_once('}'));
    let hashed = match tag {
        Some((tag, _)) if !tag.is_empty() => tag,
        _ => name,
    };
    crc16::State::<crc16::XMODEM>::calculate(hashed.as_bytes()) % SLOTS
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The examples are those of the specification. `CLUSTER KEYSLOT` returns the same slots.
    #[test]
    fn slots_are_those_of_the_specification() {
        assert_eq!(of("123456789"), 0x31C3);
        assert_eq!(of("{user1000}.following"), of("{user1000}.followers"));
        assert_eq!(of("foo{}{bar}"), of("foo{}{bar}"));
        assert_ne!(of("foo{}{bar}"), of("bar"));
        assert_eq!(of("foo{{bar}}zap"), of("{bar"));
        assert_eq!(of("foo{bar}{zap}"), of("bar"));
    }
}
