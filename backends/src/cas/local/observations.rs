//! Remembers since when the claims of each key have been unchanged.
//!
//! Only records with claims have an entry. So a process that uses any number of free keys keeps its
//! observations of the busy ones, and can take over from a dead holder.

use std::collections::HashMap;

use pawl_lock::{
    Instant, Key,
    record::{LockRecord, RecordObservations},
};

use super::{claims::OwnClaims, eviction::make_room};

/// The maximum number of observed records in which only other processes have claims.
const MAX_UNCLAIMED_RECORDS: usize = 20_000;

/// The observations of each key whose record has claims.
#[derive(Default)]
pub(super) struct ObservationTable {
    keys: HashMap<Key, RecordObservations>,
    /// Stands in for a key without an entry.
    empty: RecordObservations,
}

impl ObservationTable {
    pub(super) fn get(&self, key: &Key) -> &RecordObservations {
        self.keys.get(key).unwrap_or(&self.empty)
    }

    pub(super) fn get_or_create(
        &mut self,
        key: &Key,
        claims: &OwnClaims,
    ) -> &mut RecordObservations {
        make_room(&mut self.keys, key, MAX_UNCLAIMED_RECORDS, claims);
        self.keys.entry(key.clone()).or_default()
    }

    #[cfg(test)]
    pub(super) fn evict_unclaimed(&mut self, claims: &OwnClaims) {
        self.keys.retain(|key, _| claims.contains(key));
    }

    /// Records the contents that a record had at `seen_at`, or `None` if it did not exist.
    pub(super) fn observe(
        &mut self,
        key: &Key,
        record: Option<&LockRecord>,
        seen_at: Instant,
        claims: &OwnClaims,
    ) {
        match record.filter(|record| !record.claims.is_empty()) {
            Some(record) => self.get_or_create(key, claims).observe(record, seen_at),
            None => drop(self.keys.remove(key)),
        }
    }
}
