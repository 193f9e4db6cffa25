//! Lists the keys that have holds.
//!
//! A page of the store may be an old snapshot. Its records are therefore neither cached nor
//! observed, because that could make a hold of this process look lost.

use std::collections::BTreeSet;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use pawl_lock::{
    BackendError, Key, KeyPrefix,
    backend::{KeyPage, ListedKey},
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
    pub(super) async fn list_records(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage, BackendError> {
        let page = self.store.list_quickly(cursor.map(String::from)).await?;

        let mut keys = Vec::new();
        let mut held = Vec::new();
        for (name, stored) in page.records {
            let key = match &name {
                RecordName::Lock(key) if prefix.matches(key) => key.clone(),
                _ => continue,
            };
            match RecordSnapshot::parse(&key, &stored) {
                Ok(RecordSnapshot { record, .. }) if record.claims.iter().any(Claim::is_held) => {
                    held.push((key, record));
                }
                Ok(_) => {}
                Err(error) => {
                    let inspection =
                        Err(unreadable_record_error(&self.store.location(&name), &error));
                    keys.push(ListedKey { key, inspection });
                }
            }
        }

        if !held.is_empty() {
            keys.extend(self.inspect_records(held).await?);
        }
        Ok(KeyPage {
            keys,
            next_cursor: page.next_cursor,
        })
    }

    /// Returns the state of each record, after reading the heartbeats that their holds refer to.
    async fn inspect_records(
        &self,
        records: Vec<(Key, LockRecord)>,
    ) -> Result<Vec<ListedKey>, BackendError> {
        let is_recovering = self.is_recovering().await?;
        let inspect = |key: &Key, record: LockRecord| {
            // Only grants depend on the floor.
            let context = self.decision_context(0);
            self.local.inspect(key, record, context)
        };

        let mut heartbeats = BTreeSet::new();
        for (key, record) in &records {
            let (_, queries) = inspect(key, record.clone());
            heartbeats.extend(queries.iter().map(|query| query.id));
        }
        stream::iter(heartbeats)
            .map(|id| self.read_heartbeat(id))
            .buffer_unordered(S::MAX_CONCURRENT_READS)
            .try_collect::<()>()
            .await?;

        let listed = records.into_iter().map(|(key, record)| {
            let (mut inspection, _) = inspect(&key, record);
            inspection.is_recovering = is_recovering;
            ListedKey {
                key,
                inspection: Ok(inspection),
            }
        });
        Ok(listed.collect())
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
