//! The value of the annotation `pawl.dev/leader`.

use std::{fmt, str::FromStr};

use pawl_lock::{
    Key, PolicyName,
    invisible::{self, StrayCharacter},
    name::InvalidNameError,
};

/// The key whose holder is the leader of a group of pods, written as `POLICY/KEY`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaderKey {
    /// The policy, which is in the namespace of the pods.
    pub policy: PolicyName,
    /// The key, which may contain further slashes.
    pub key: Key,
}

/// Why a string is not a [`LeaderKey`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LeaderKeyError {
    /// There is no slash.
    #[error("the slash between the policy and the key is missing")]
    NoSlash,
    /// The part before the first slash is not a policy's name.
    #[error("the policy name is invalid: {0}")]
    Policy(InvalidNameError),
    /// The part after the first slash is not a key.
    #[error("the key is invalid: {0}")]
    Key(InvalidNameError),
    /// The key could be meant, but more likely differs from the one that the application locks.
    #[error("a segment of the key {0}")]
    Stray(StrayCharacter),
}

impl FromStr for LeaderKey {
    type Err = LeaderKeyError;

    /// Ignores surrounding invisible characters, as all of Pawl's annotations do.
    fn from_str(text: &str) -> Result<Self, LeaderKeyError> {
        let (policy, key) = invisible::trim(text)
            .split_once('/')
            .ok_or(LeaderKeyError::NoSlash)?;
        let policy =
            PolicyName::try_new(invisible::trim(policy)).map_err(LeaderKeyError::Policy)?;
        let key = Key::try_new(key).map_err(LeaderKeyError::Key)?;

        match key.stray_character() {
            Some(stray) => Err(LeaderKeyError::Stray(stray)),
            None => Ok(Self { policy, key }),
        }
    }
}

impl fmt::Display for LeaderKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.policy.as_str(), self.key.as_str())
    }
}
