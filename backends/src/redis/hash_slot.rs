//! The hash slots of a Redis Cluster.

use crc::{CRC_16_XMODEM, Crc};

static CRC16: Crc<u16> = Crc::<u16>::new(&CRC_16_XMODEM);

/// The number of hash slots in every cluster.
pub(super) const SLOT_COUNT: u16 = 16_384;

/// Returns the hash slot of a Redis key.
///
/// Only the hash tag is hashed, which is the part between the first opening brace and the next
/// closing brace. If the tag is missing or empty, the whole key is hashed.
pub(super) fn for_key(name: &str) -> u16 {
    let tag = name
        .split_once('{')
        .and_then(|(_, rest)| rest.split_once('}'));
    let hashed = match tag {
        Some((tag, _)) if !tag.is_empty() => tag,
        _ => name,
    };

    CRC16.checksum(hashed.as_bytes()) % SLOT_COUNT
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The examples come from the cluster specification, and `CLUSTER KEYSLOT` agrees with them.
    #[test]
    fn hash_slots_match_the_specification() {
        assert_eq!(for_key("123456789"), 0x31C3);
        assert_eq!(
            for_key("{user1000}.following"),
            for_key("{user1000}.followers")
        );
        // The first tag is empty, so the whole key is hashed.
        assert_ne!(for_key("foo{}{bar}"), for_key("bar"));
        assert_eq!(for_key("foo{{bar}}zap"), for_key("{bar"));
        assert_eq!(for_key("foo{bar}{zap}"), for_key("bar"));
    }
}
