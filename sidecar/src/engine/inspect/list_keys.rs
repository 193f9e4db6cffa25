//! Lists the held keys of a policy, as its backend has them.

use std::{rc::Rc, sync::Arc, time::Duration};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use pawl_lock::{
    BackendError, Key, KeyPrefix,
    backend::{KeyPage, ListedKey, status_reasons},
};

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
/// How many keys of a page are inspected at a time.
const MAX_CONCURRENT_INSPECTIONS: usize = 8;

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
        for round in 0..MAX_BACKEND_PAGES {
            match self.extend_page(&backend, prefix, &mut page).await {
                // The request has been admitted, so it gets what it has.
                Err(EngineError::Overloaded { .. }) if round > 0 => break,
                result => result?,
            }

            let is_enough = page.keys.len() >= ENOUGH_KEYS || self.clock().now() >= ends_at;
            if page.next_cursor.is_none() || is_enough {
                break;
            }
        }

        page.keys.sort_by(|one, other| one.key.cmp(&other.key));
        page.keys.dedup_by(|one, other| one.key == other.key);
        Ok(page)
    }

    /// Adds the held keys of the backend's next page to `page`, and advances its cursor.
    async fn extend_page(
        &self,
        backend: &Rc<PolicyBackend>,
        prefix: &KeyPrefix,
        page: &mut HeldKeys,
    ) -> Result<(), EngineError> {
        let query = self.query(&backend.client, CallClass::New);
        let KeyPage {
            mut keys,
            next_cursor,
        } = query.list_keys(prefix, page.next_cursor.clone()).await?;

        keys.retain(|listed| backend.settings().allows_key_or_base(&listed.key));
        let held: Vec<Option<HeldKey>> = stream::iter(keys)
            .map(|listed| self.describe_if_held(backend, listed))
            .buffer_unordered(MAX_CONCURRENT_INSPECTIONS)
            .try_collect()
            .await?;

        page.keys.extend(held.into_iter().flatten());
        page.next_cursor = next_cursor;
        Ok(())
    }

    /// Returns the state of a listed key, or `None` if it has no holder.
    async fn describe_if_held(
        &self,
        backend: &Rc<PolicyBackend>,
        ListedKey { key, inspection }: ListedKey,
    ) -> Result<Option<HeldKey>, EngineError> {
        let inspection = match inspection {
            Some(inspection) => Ok(inspection),
            None => {
                self.query(&backend.client, CallClass::Admitted)
                    .inspect(&key)
                    .await
            }
        };

        let state = match inspection {
            Ok(inspection) => {
                let view = self.state().slot_view(self.clock().now(), backend, &key);
                Ok(remote_key_info(backend, view.as_ref(), inspection))
            }
            // One damaged value must not hide all other keys.
            Err(EngineError::Backend { error, .. })
                if error.reason() == Some(status_reasons::VERSION_UNSUPPORTED) =>
            {
                Err(Arc::unwrap_or_clone(error))
            }
            Err(error) => return Err(error),
        };

        let is_free = state.as_ref().is_ok_and(|info| info.holders.is_empty());
        Ok((!is_free).then_some(HeldKey { key, state }))
    }
}
