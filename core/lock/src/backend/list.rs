//! The response to [`Backend::list_keys`](super::Backend::list_keys).

use super::{BackendError, ErrorCategory, KeyInspection};
use crate::Key;

/// One page of the keys that may be held. It may be empty although another page follows.
#[derive(Clone, Debug, Default)]
pub struct KeyPage {
    /// The keys, in no particular order.
    pub keys: Vec<ListedKey>,
    /// The cursor of the next page, or `None` if this is the last one. It may contain the name of
    /// any key of the scope.
    pub next_cursor: Option<String>,
}

/// A key that may be held.
#[derive(Clone, Debug)]
pub struct ListedKey {
    /// The key.
    pub key: Key,
    /// Its state, or why its stored value cannot be read. One such value must not hide all other
    /// keys.
    pub inspection: Result<KeyInspection, BackendError>,
}

impl BackendError {
    /// The [reason](Self::reason) of [`Self::stale_cursor`].
    pub const STALE_CURSOR: &'static str = "StaleCursor";

    /// Creates the error for a list that would miss keys if it continued at its cursor.
    pub fn stale_cursor() -> Self {
        let message = "the server can no longer continue this list without missing keys";
        Self::not_applied(ErrorCategory::Unavailable, message).with_reason(Self::STALE_CURSOR)
    }
}
