//! The calls that list keys.

use std::{collections::BTreeMap, time::Duration};

use futures::{StreamExt as _, stream};
use pawl_lock::{
    BackendError,
    backend::{KeyInspection, KeyPage},
    mark::ListedMark,
};

use super::{
    AcquireRequestExt as _, BackendHandle, acquire_request, assert_extended, expect_response,
};

/// The round-trip time of a server so distant that a call has time for only four round trips.
pub const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(400);

/// The call timeout of a default policy.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

impl BackendHandle {
    /// Reads one page of the keys that start with `prefix`.
    ///
    /// # Errors
    /// Returns the backend's error.
    pub async fn list_page(
        &self,
        prefix: &str,
        cursor: Option<&str>,
    ) -> Result<KeyPage<KeyInspection>, BackendError> {
        let prefix = prefix.parse().expect("a valid prefix");
        self.backend.list_keys(&prefix, cursor).await
    }

    /// Reads one page of all keys.
    ///
    /// # Panics
    /// If that fails, or takes longer than a call of a default policy may.
    pub async fn list_page_in_time(&self, cursor: Option<&str>) -> KeyPage<KeyInspection> {
        let page = tokio::time::timeout(CALL_TIMEOUT, self.list_page("", cursor)).await;
        let page = page.expect("a page should fit into a call");
        page.expect("the page should be listed")
    }

    /// Counts the keys on all pages, each of which is read with [`Self::list_page_in_time`].
    pub async fn count_keys_in_time(&self) -> usize {
        let mut page = self.list_page_in_time(None).await;
        let mut count = page.keys.len();
        while let Some(cursor) = page.next_cursor {
            page = self.list_page_in_time(Some(&cursor)).await;
            count += page.keys.len();
        }
        count
    }

    /// Holds `count` keys, whose names start with `held/`.
    pub async fn hold_keys(&self, count: usize) {
        stream::iter(0..count)
            .for_each_concurrent(16, async |number| {
                let attempt = acquire_request(&format!("held/{number}"));
                self.acquire_until_granted(&attempt).await;
            })
            .await;
    }

    /// Holds `count` keys, each with a heartbeat of its own, as that many sidecars would.
    pub async fn hold_keys_with_own_heartbeats(&self, count: u64) {
        for number in 0..count {
            let ttl = Duration::from_secs(100 + number);
            let attempt = acquire_request(&format!("held/{number}")).with_ttl(ttl);
            let token = self.acquire_until_granted(&attempt).await.token;
            assert_extended(self.renew(&attempt, token).await);
        }
    }

    /// Returns the state of each held key that starts with `prefix`, and can be read.
    pub async fn list_held(&self, prefix: &str) -> BTreeMap<String, KeyInspection> {
        let mut held = read_all_pages(async |cursor| self.list_page(prefix, cursor).await).await;
        held.retain(|_, inspection| !inspection.holders.is_empty());
        held
    }

    /// Returns the mark of each key that starts with `prefix`, and can be read.
    ///
    /// # Panics
    /// If the prefix is invalid, or a page fails.
    pub async fn list_marks(&self, prefix: &str) -> BTreeMap<String, ListedMark> {
        let prefix = prefix.parse().expect("a valid prefix");
        read_all_pages(async |cursor| self.backend.list_marks(&prefix, cursor).await).await
    }
}

/// Returns the states that can be read on all pages of a list, by their keys.
async fn read_all_pages<T>(
    list: impl AsyncFn(Option<&str>) -> Result<KeyPage<T>, BackendError>,
) -> BTreeMap<String, T> {
    let mut states = BTreeMap::new();
    let mut cursor = None;
    loop {
        let page = expect_response("a list", list(cursor.as_deref())).await;
        let keys = page.keys.into_iter();
        states.extend(keys.filter_map(|it| Some((it.key.to_string(), it.state.ok()?))));

        cursor = page.next_cursor;
        if cursor.is_none() {
            return states;
        }
    }
}
