//! Lists the keys that have holds or a mark.
//!
//! A page of the store may be an old snapshot. Its records are therefore neither cached nor
//! observed, because that could make a hold of this process look lost.

use std::collections::BTreeSet;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use pawl_lock::{
    BackendError, Key, KeyPrefix,
    backend::{KeyInspection, KeyPage, ListedKey},
    mark::ListedMark,
    record::{Claim, LockRecord, heartbeat::HeartbeatId},
};

use super::{
    CasBackend,
    local::RecordSnapshot,
    store::{RecordName, Store},
    unreadable_record_error,
};

impl<S: Store> CasBackend<S> {
    /// Implements [`pawl_lock::Backend::list_keys`].
    pub(super) async fn list_held_records(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<KeyInspection>, BackendError> {
        let page = self.list_records(prefix, cursor).await?;
        let page = page.filter_map(|_, record| {
            let is_held = record.claims.iter().any(Claim::is_held);
            is_held.then_some(record)
        });

        // Only grants depend on the floor.
        let inspect = |key: &Key, record| self.local.inspect(key, record, self.decision_context(0));
        let is_recovering = !page.keys.is_empty() && self.is_recovering().await?;

        // The state of a hold depends on the heartbeat that it refers to.
        let mut heartbeats = BTreeSet::new();
        for ListedKey { key, state } in &page.keys {
            if let Ok(record) = state {
                let (_, queries) = inspect(key, record.clone());
                heartbeats.extend(queries.iter().map(|query| query.id));
            }
        }
        stream::iter(heartbeats)
            .map(|id| self.read_heartbeat(id))
            .buffer_unordered(S::MAX_CONCURRENT_READS)
            .try_collect::<()>()
            .await?;

        Ok(page.filter_map(|key, record| {
            let (mut inspection, _) = inspect(key, record);
            inspection.is_recovering = is_recovering;
            Some(inspection)
        }))
    }

    /// Implements [`pawl_lock::Backend::list_marks`].
    pub(super) async fn list_marked_records(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<ListedMark>, BackendError> {
        let page = self.list_records(prefix, cursor).await?;
        let wall_ms = self.store.wall_clock_ms();
        let bounds = self.wall_bounds();
        Ok(page.filter_map(|_, record| record.listed_mark(wall_ms, bounds)))
    }

    /// Returns a page of the lock records whose keys start with `prefix`.
    async fn list_records(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<LockRecord>, BackendError> {
        let page = self.store.list_quickly(cursor.map(String::from)).await?;

        let keys = page.records.into_iter().filter_map(|(name, stored)| {
            let key = match &name {
                RecordName::Lock(key) if prefix.matches(key) => key.clone(),
                _ => return None,
            };
            let state = RecordSnapshot::parse(&key, &stored)
                .map(|snapshot| snapshot.record)
                .map_err(|error| unreadable_record_error(&self.store.location(&name), &error));
            Some(ListedKey { key, state })
        });
        Ok(KeyPage {
            keys: keys.collect(),
            next_cursor: page.next_cursor,
        })
    }

    /// Reads another process's heartbeat. Unlike a query, this writes no placeholder if it is
    /// missing.
    async fn read_heartbeat(&self, id: HeartbeatId) -> Result<(), BackendError> {
        let name = RecordName::Heartbeat(id);
        let Some(stored) = self.store.read(&name).await? else {
            return Ok(());
        };
        self.local
            .record_heartbeat(id, &stored)
            .map_err(|error| unreadable_record_error(&self.store.location(&name), &error))
    }
}
