//! The JSON encoding of stored records.

use std::time::Duration;

use serde::{Deserialize, de::DeserializeOwned};

use super::{FORMAT, MAX_BYTES, RecordParseError};

/// The one field that is read before the format version is known.
#[derive(Deserialize)]
struct Format {
    format: u32,
}

/// Parses a stored value, after checking its size and format version.
pub(super) fn parse<T: DeserializeOwned>(value: &[u8]) -> Result<T, RecordParseError> {
    if value.len() > MAX_BYTES {
        return Err(RecordParseError::Large(value.len()));
    }

    let Format { format } = serde_json::from_slice(value)?;
    if format == FORMAT {
        Ok(serde_json::from_slice(value)?)
    } else {
        Err(RecordParseError::Format(format))
    }
}

/// Returns whether a field has its default value, in which case it is not serialized.
pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Encodes a value as a string, using its `Display` and `FromStr` implementations.
pub(super) mod text {
    use std::{fmt::Display, str::FromStr};

    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(crate) fn serialize<T: Display, S: Serializer>(
        value: &T,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_str(value)
    }

    pub(crate) fn deserialize<'de, T, D>(from: D) -> Result<T, D::Error>
    where
        T: FromStr<Err: Display>,
        D: Deserializer<'de>,
    {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}

/// Encodes a [`crate::lease::LockMode`] as a boolean that is true for shared mode.
pub(super) mod shared {
    use serde::{Deserialize, Deserializer, Serialize as _, Serializer};

    use crate::lease::LockMode;

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
    pub(crate) fn serialize<S: Serializer>(mode: &LockMode, to: S) -> Result<S::Ok, S::Error> {
        (*mode == LockMode::Shared).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<LockMode, D::Error> {
        Ok(if bool::deserialize(from)? {
            LockMode::Shared
        } else {
            LockMode::Exclusive
        })
    }
}

/// Encodes a duration as a whole number of milliseconds.
pub(super) mod millis {
    use serde::{Deserializer, Serializer};

    use super::{Deserialize as _, Duration};

    pub(crate) fn serialize<S: Serializer>(time: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u64(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        u64::deserialize(from).map(Duration::from_millis)
    }
}
