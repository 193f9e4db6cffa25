//! Lists the held keys or the marks of a policy, as its backend has them.

use std::time::Duration;

use pawl_lock::{KeyPrefix, backend::KeyPage, mark::ListedMark};

use super::key::remote_key_info;
use crate::engine::{
    Engine, EngineError, KeyInfo, Policy,
    backend::PolicyBackend,
    calls::{queries::Queries, window::CallClass},
};

/// A page takes no further page of the backend once it has this many rows. A held key has one for
/// each holder.
const ENOUGH_ROWS: usize = 250;
/// The maximum number of the backend's pages in one page. Most of them may be empty.
const MAX_BACKEND_PAGES: usize = 32;
/// A page takes no further page of the backend after this time.
const ENOUGH_TIME: Duration = Duration::from_secs(1);

impl Engine {
    /// Returns a sorted page of the keys that start with `prefix`, that the policy allows, and that
    /// any sidecar holds. `cursor` is the [`KeyPage::next_cursor`] of the previous page, which may
    /// name a key that the policy does not allow. A key that is held throughout is on at least one
    /// page.
    ///
    /// Each page counts as new work. This method is cancel safe.
    ///
    /// # Errors
    /// Returns [`EngineError::Backend`], [`EngineError::LimitReached`],
    /// [`EngineError::Overloaded`], [`EngineError::PolicyRefused`] or
    /// [`EngineError::PolicyDraining`].
    pub async fn list_keys(
        &self,
        policy: &Policy,
        prefix: &KeyPrefix,
        cursor: Option<String>,
    ) -> Result<KeyPage<KeyInfo>, EngineError> {
        let backend = policy.serving_backend()?;
        let list = async |query: Queries<'_>, cursor| {
            let page = query.list_keys(prefix, cursor).await?;
            Ok(page.filter_map(|key, inspection| {
                let view = self.state().slot_view(self.clock().now(), &backend, key);
                let info = remote_key_info(&backend, view.as_ref(), inspection);
                (!info.holders.is_empty()).then_some(info)
            }))
        };
        self.join_pages(&backend, cursor, list, |info| info.holders.len())
            .await
    }

    /// Like [`Self::list_keys`], for the keys that have a mark.
    ///
    /// # Errors
    /// Returns the errors of [`Self::list_keys`].
    pub async fn list_marks(
        &self,
        policy: &Policy,
        prefix: &KeyPrefix,
        cursor: Option<String>,
    ) -> Result<KeyPage<ListedMark>, EngineError> {
        let backend = policy.serving_backend()?;
        let list = async |query: Queries<'_>, cursor| query.list_marks(prefix, cursor).await;
        self.join_pages(&backend, cursor, list, |_| 1).await
    }

    /// Reads pages of the backend with `list`, from `cursor` on, and joins the keys that the policy
    /// allows into one page.
    async fn join_pages<T>(
        &self,
        backend: &PolicyBackend,
        cursor: Option<String>,
        list: impl AsyncFn(Queries<'_>, Option<String>) -> Result<KeyPage<T>, EngineError>,
        count_rows: fn(&T) -> usize,
    ) -> Result<KeyPage<T>, EngineError> {
        let ends_at = self.clock().now().saturating_add(ENOUGH_TIME);

        let mut page = KeyPage {
            keys: Vec::new(),
            next_cursor: cursor,
        };
        let mut rows = 0;
        let mut query = self.query(&backend.client, CallClass::New);
        for _ in 0..MAX_BACKEND_PAGES {
            let KeyPage { keys, next_cursor } = list(query, page.next_cursor.take()).await?;
            query = query.continued();

            for listed in keys {
                if backend.settings().allows_key_or_base(&listed.key) {
                    rows += listed.state.as_ref().map_or(1, count_rows);
                    page.keys.push(listed);
                }
            }
            page.next_cursor = next_cursor;

            let is_enough = rows >= ENOUGH_ROWS || self.clock().now() >= ends_at;
            if page.next_cursor.is_none() || is_enough {
                break;
            }
        }

        page.keys.sort_by(|one, other| one.key.cmp(&other.key));
        page.keys.dedup_by(|one, other| one.key == other.key);
        Ok(page)
    }
}
