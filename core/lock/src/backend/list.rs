//! The responses to [`Backend::list_keys`](super::Backend::list_keys) and
//! [`Backend::list_marks`](super::Backend::list_marks).

use super::{BackendError, ErrorCategory};
use crate::Key;

/// One page of a list of keys, each with a state of the type `T`. It may be empty although another
/// page follows.
#[derive(Clone, Debug)]
pub struct KeyPage<T> {
    /// The keys, in no particular order.
    pub keys: Vec<ListedKey<T>>,
    /// The cursor of the next page, or `None` if this is the last one. It may contain the name of
    /// any key of the scope.
    pub next_cursor: Option<String>,
}

/// A key in a list.
#[derive(Clone, Debug)]
pub struct ListedKey<T> {
    /// The key.
    pub key: Key,
    /// Its state, or why its stored value cannot be read. One such value must not hide all other
    /// keys.
    pub state: Result<T, BackendError>,
}

impl<T> KeyPage<T> {
    /// Converts each state that could be read, and leaves out the keys for which `convert` returns
    /// `None`.
    pub fn filter_map<U>(self, mut convert: impl FnMut(&Key, T) -> Option<U>) -> KeyPage<U> {
        let keys = self
            .keys
            .into_iter()
            .filter_map(|ListedKey { key, state }| {
                let state = state.map(|state| convert(&key, state)).transpose()?;
                Some(ListedKey { key, state })
            });
        KeyPage {
            keys: keys.collect(),
            next_cursor: self.next_cursor,
        }
    }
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
