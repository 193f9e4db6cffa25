//! The cache of lock records.

use std::collections::HashMap;

use pawl_lock::{
    Instant, Key,
    record::{LockRecord, RecordCodec as _, RecordParseError, RecordVersion},
};

use super::{claims::OwnClaims, eviction::make_room};
use crate::cas::store::StoredRecord;

/// The maximum number of cached records in which this process has no claim.
const MAX_UNCLAIMED_RECORDS: usize = 2_000;

/// A parsed lock record and its version.
#[derive(Clone, Debug)]
pub(crate) struct RecordSnapshot {
    pub(crate) record: LockRecord,
    pub(crate) version: RecordVersion,
}

/// The last known record of each key.
#[derive(Default)]
pub(super) struct RecordCache(HashMap<Key, CacheEntry>);

#[derive(Default)]
struct CacheEntry {
    /// `None` if the record does not exist, or was invalidated.
    snapshot: Option<RecordSnapshot>,
    /// When the record, or its absence, was last received from the server.
    received_at: Instant,
    /// Whether this process has used the key before.
    is_reused: bool,
}

impl RecordSnapshot {
    /// Parses a stored lock record, and verifies that it belongs to `key`.
    pub(crate) fn parse(key: &Key, stored: &StoredRecord) -> Result<Self, RecordParseError> {
        let record = LockRecord::parse(&stored.value)?;
        if record.key != key.as_str() {
            return Err(RecordParseError::WrongKey(record.key));
        }
        Ok(Self {
            record,
            version: stored.version.clone(),
        })
    }
}

impl RecordCache {
    pub(super) fn get(&self, key: &Key) -> Option<&RecordSnapshot> {
        self.0.get(key)?.snapshot.as_ref()
    }

    /// Returns whether the key has an entry, even one without a record.
    pub(super) fn knows(&self, key: &Key) -> bool {
        self.0.contains_key(key)
    }

    /// Returns whether the cached record has a higher revision than `snapshot`.
    pub(super) fn has_newer(&self, key: &Key, snapshot: Option<&RecordSnapshot>) -> bool {
        let both = self.get(key).zip(snapshot);
        both.is_some_and(|(cached, other)| cached.record.revision > other.record.revision)
    }

    /// Returns whether the server has reported the key's state at or after `since`.
    pub(super) fn was_received_since(&self, key: &Key, since: Instant) -> bool {
        self.0
            .get(key)
            .is_some_and(|entry| entry.received_at >= since)
    }

    pub(super) fn is_reused(&self, key: &Key) -> bool {
        self.0.get(key).is_some_and(|entry| entry.is_reused)
    }

    /// Stores a record that was received at `now`, or `None` if it does not exist.
    pub(super) fn insert(
        &mut self,
        key: &Key,
        snapshot: Option<RecordSnapshot>,
        now: Instant,
        claims: &OwnClaims,
    ) {
        make_room(&mut self.0, key, MAX_UNCLAIMED_RECORDS, claims);

        let entry = self.0.entry(key.clone()).or_default();
        entry.snapshot = snapshot;
        entry.received_at = now;
    }

    pub(super) fn mark_reused(&mut self, key: &Key) {
        if let Some(entry) = self.0.get_mut(key) {
            entry.is_reused = true;
        }
    }

    pub(super) fn invalidate(&mut self, key: &Key) {
        if let Some(entry) = self.0.get_mut(key) {
            entry.snapshot = None;
        }
    }

    #[cfg(test)]
    pub(super) fn evict_unclaimed(&mut self, claims: &OwnClaims) {
        self.0.retain(|key, _| claims.contains(key));
    }

    pub(super) fn invalidate_all(&mut self) {
        for entry in self.0.values_mut() {
            entry.snapshot = None;
        }
    }
}
