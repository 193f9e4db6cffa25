//! The JSON encoding of stored records.

use std::time::Duration;

use serde::{Deserialize, de::DeserializeOwned};

use super::{FORMAT_VERSION, MAX_RECORD_BYTES, RecordParseError};

/// The one field that is read before the format version is known.
#[derive(Deserialize)]
struct Format {
    format: u32,
}

/// Parses a stored value, after checking its size and format version.
pub(super) fn parse<T: DeserializeOwned>(value: &[u8]) -> Result<T, RecordParseError> {
    if value.len() > MAX_RECORD_BYTES {
        return Err(RecordParseError::TooLarge(value.len()));
    }

    let Format { format } = serde_json::from_slice(value)?;
    if format == FORMAT_VERSION {
        Ok(serde_json::from_slice(value)?)
    } else {
        Err(RecordParseError::UnsupportedFormat(format))
    }
}

/// Returns whether a field has its default value, in which case it is not serialized.
pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Encodes a value as a string, using its `Display` and `FromStr` implementations.
pub(crate) mod text {
    use std::{fmt::Display, str::FromStr};

    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(crate) fn serialize<T: Display, S: Serializer>(
        value: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub(crate) fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
    where
        T: FromStr<Err: Display>,
        D: Deserializer<'de>,
    {
        String::deserialize(deserializer)?
            .parse()
            .map_err(D::Error::custom)
    }
}

/// Encodes a [`crate::lease::LockMode`] as a boolean that is true for shared mode.
pub(super) mod shared {
    use serde::{Deserialize, Deserializer, Serialize as _, Serializer};

    use crate::lease::LockMode;

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
    pub(crate) fn serialize<S: Serializer>(
        mode: &LockMode,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        (*mode == LockMode::Shared).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<LockMode, D::Error> {
        Ok(if bool::deserialize(deserializer)? {
            LockMode::Shared
        } else {
            LockMode::Exclusive
        })
    }
}

/// Encodes a duration as a whole number of milliseconds.
pub(crate) mod millis {
    use serde::{Deserializer, Serializer};

    use super::{Deserialize as _, Duration};

    pub(crate) fn serialize<S: Serializer>(
        duration: &Duration,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Duration, D::Error> {
        u64::deserialize(deserializer).map(Duration::from_millis)
    }
}
