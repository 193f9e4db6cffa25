//! Lists the held keys of a policy, as its backend has them.

use std::time::Duration;

use pawl_lock::{BackendError, Key, KeyPrefix, backend::ListedKey};

use super::key::remote_key_info;
use crate::engine::{
    Engine, EngineError, KeyInfo, Policy, backend::PolicyBackend, calls::window::CallClass,
};

/// A page takes no further page of the backend once it has this many keys.
const ENOUGH_KEYS: usize = 250;
/// The maximum number of the backend's pages in one page. Most of them may be empty.
const MAX_BACKEND_PAGES: usize = 32;
/// A page takes no further page of the backend after this time.
const ENOUGH_TIME: Duration = Duration::from_secs(1);

/// One page of the held keys of a policy. It may be empty although another page follows.
#[derive(Debug, Default)]
pub struct HeldKeys {
    /// The keys, sorted.
    pub keys: Vec<HeldKey>,
    /// The backend's cursor of the next page, or `None` if this is the last one. It may name a key
    /// that the policy does not allow.
    pub next_cursor: Option<String>,
}

/// A key that has a holder, or whose stored value this version cannot read.
#[derive(Debug)]
pub struct HeldKey {
    /// The key.
    pub key: Key,
    /// Its state at the backend, or why that cannot be read.
    pub state: Result<KeyInfo, BackendError>,
}

impl Engine {
    /// Returns a page of the keys that start with `prefix`, that the policy allows, and that any
    /// sidecar holds. `cursor` is the [`HeldKeys::next_cursor`] of the previous page. A key that is
    /// held throughout is on at least one page.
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
    ) -> Result<HeldKeys, EngineError> {
        let backend = policy.serving_backend()?;
        let ends_at = self.clock().now().saturating_add(ENOUGH_TIME);

        let mut page = HeldKeys {
            keys: Vec::new(),
            next_cursor: cursor,
        };
        let mut query = self.query(&backend.client, CallClass::New);
        for _ in 0..MAX_BACKEND_PAGES {
            let listed = query.list_keys(prefix, page.next_cursor.take()).await?;
            query = query.continued();

            let held = listed
                .keys
                .into_iter()
                .filter(|listed| backend.settings().allows_key_or_base(&listed.key))
                .filter_map(|listed| self.describe_if_held(&backend, listed));
            page.keys.extend(held);
            page.next_cursor = listed.next_cursor;

            let is_enough = page.keys.len() >= ENOUGH_KEYS || self.clock().now() >= ends_at;
            if page.next_cursor.is_none() || is_enough {
                break;
            }
        }

        page.keys.sort_by(|one, other| one.key.cmp(&other.key));
        page.keys.dedup_by(|one, other| one.key == other.key);
        Ok(page)
    }

    /// Returns the state of a listed key, or `None` if it has no holder.
    fn describe_if_held(
        &self,
        backend: &PolicyBackend,
        ListedKey { key, inspection }: ListedKey,
    ) -> Option<HeldKey> {
        let view = self.state().slot_view(self.clock().now(), backend, &key);
        let state = inspection.map(|it| remote_key_info(backend, view.as_ref(), it));

        let is_free = state.as_ref().is_ok_and(|info| info.holders.is_empty());
        (!is_free).then_some(HeldKey { key, state })
    }
}
