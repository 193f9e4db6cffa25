//! The calls that list keys.

use std::collections::BTreeMap;

use pawl_lock::{
    BackendError,
    backend::{KeyInspection, KeyPage},
};

use super::{BackendHandle, expect_response};

impl BackendHandle {
    /// Reads one page of the keys that start with `prefix`.
    ///
    /// # Errors
    /// Returns the backend's error.
    pub async fn list_page(
        &self,
        prefix: &str,
        cursor: Option<&str>,
    ) -> Result<KeyPage, BackendError> {
        let prefix = prefix.parse().expect("a valid prefix");
        self.backend.list_keys(&prefix, cursor).await
    }

    /// Returns the state of each held key that starts with `prefix`, as the engine finds it.
    pub async fn list_held(&self, prefix: &str) -> BTreeMap<String, KeyInspection> {
        let mut held = BTreeMap::new();
        let mut cursor = None;
        loop {
            let page =
                expect_response("list_keys", self.list_page(prefix, cursor.as_deref())).await;
            for listed in page.keys {
                let inspection = match listed.inspection {
                    Some(inspection) => inspection,
                    None => self.inspect(&listed.key).await,
                };
                if !inspection.holders.is_empty() {
                    held.insert(listed.key.to_string(), inspection);
                }
            }

            cursor = page.next_cursor;
            if cursor.is_none() {
                return held;
            }
        }
    }
}
