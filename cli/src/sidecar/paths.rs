//! Builds the paths of the API.

use std::fmt::Display;

use pawl_lock::{
    Key,
    permit::{PermitCount, SemaphoreKeys},
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::SidecarClient;
use crate::error::CliError;

/// Percent-encodes a key. The result has only letters, digits and `%`.
pub(crate) fn encode_key(key: &str) -> impl Display {
    utf8_percent_encode(key, NON_ALPHANUMERIC)
}

/// Returns the keys that `-j` refers to.
pub(crate) fn semaphore_keys(base: &Key, count: PermitCount) -> Result<SemaphoreKeys, CliError> {
    SemaphoreKeys::new(base, count).map_err(|error| {
        CliError::Usage(format!(
            "the key is invalid once -j adds a suffix such as ~1: {error}; use a shorter key"
        ))
    })
}

impl SidecarClient<'_> {
    /// Returns the path of the selected policy in an API collection, such as `locks`.
    pub(crate) fn policy_path(&self, collection: &str) -> String {
        format!("/v1/{collection}/{}", self.options.policy)
    }

    /// Returns the path of a key in the collection `locks`, `once` or `breaks`.
    pub(crate) fn key_path(&self, collection: &str, key: &Key) -> String {
        let key = encode_key(key.as_str());
        format!("{}/{key}", self.policy_path(collection))
    }
}
