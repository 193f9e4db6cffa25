//! The state of a scope as a whole, which is stored in etcd keys that belong to no lock.
//!
//! | name | key | lease | value |
//! |---|---|---|---|
//! | base key | `pawl/base/<scope>\|` | none | a [`BaseValue`] as JSON |
//! | pause marker | `pawl/base/<scope>\|quiet/<ttl>` | that ttl | its expected end, in Unix ms |
//!
//! Every write compares the revision of the base key, which changes when a sweep raises the floor
//! before it deletes unused records. Pause markers are written after a restore, and no grant
//! succeeds while one exists.

use std::time::Duration;

use pawl_lock::record::{Additions, FORMAT_VERSION, RecordCodec, RecordParseError};
use serde::{Deserialize, Serialize};

use super::{
    keys,
    proto::{KeyValue, Op, PutRequest, RangeRequest},
    restore::{HandledRestore, pause_length},
};
use crate::Scope;

/// A snapshot of a scope's base key and pause markers.
#[derive(Clone, Debug)]
pub(super) struct ScopeState {
    /// The name of the base key, which is also the prefix of the pause markers.
    base_key: String,
    /// The revision that last wrote the base key, or 0 if the key does not exist.
    pub(super) revision: i64,
    value: BaseValue,
    paused_until_ms: Option<i64>,
}

/// The value of the base key.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct BaseValue {
    format: u32,
    /// The id of the cluster that the scope was written to.
    cluster: u64,
    /// The highest fencing token of all deleted records.
    floor: u64,
    last_restore: HandledRestore,
    #[serde(flatten)]
    additions: Additions,
}

impl RecordCodec for BaseValue {}

impl ScopeState {
    pub(super) fn new(scope: &Scope) -> Self {
        Self {
            base_key: format!("pawl/base/{scope}|"),
            revision: 0,
            value: BaseValue::default(),
            paused_until_ms: None,
        }
    }

    /// Builds the request that reads the base key and all pause markers.
    pub(super) fn read_request(&self) -> RangeRequest {
        RangeRequest::new(keys::prefix_range(self.base_key.clone()))
    }

    /// Parses the response to [`Self::read_request`] into a new snapshot of the same scope.
    ///
    /// # Errors
    /// Fails if the base key cannot be parsed. Ignoring it could lose the floor.
    pub(super) fn parse_response(&self, kvs: Vec<KeyValue>) -> Result<Self, RecordParseError> {
        let mut state = Self {
            revision: 0,
            value: BaseValue::default(),
            paused_until_ms: None,
            base_key: self.base_key.clone(),
        };

        for kv in kvs {
            if kv.key == state.base_key() {
                state.revision = kv.mod_revision;
                state.value = BaseValue::parse(&kv.value)?;
            } else {
                let until_ms = serde_json::from_slice(&kv.value).unwrap_or(0);
                state.paused_until_ms = state.paused_until_ms.max(Some(until_ms));
            }
        }

        Ok(state)
    }

    /// Returns whether the scope was written to the cluster with this id.
    pub(super) const fn belongs_to(&self, cluster_id: u64) -> bool {
        self.revision > 0 && self.value.cluster == cluster_id
    }

    /// Returns whether the scope was written to a different cluster, which means that the cluster
    /// with this id was restored from a copy.
    pub(super) const fn belongs_to_other_cluster(&self, cluster_id: u64) -> bool {
        self.revision > 0 && self.value.cluster != cluster_id
    }

    /// The highest fencing token of all deleted records.
    pub(super) const fn floor(&self) -> u64 {
        self.value.floor
    }

    pub(super) const fn last_restore(&self) -> HandledRestore {
        self.value.last_restore
    }

    /// Sets the restore that [`Self::put_base_key`] records.
    pub(super) const fn set_last_restore(&mut self, restore: HandledRestore) {
        self.value.last_restore = restore;
    }

    pub(super) fn base_key(&self) -> Vec<u8> {
        self.base_key.clone().into_bytes()
    }

    /// Returns the expected end of the recovery pause by the server's wall clock, if one is in
    /// effect. Nothing may be granted while this is `Some`, whatever the time is.
    pub(super) const fn paused_until_ms(&self) -> Option<i64> {
        self.paused_until_ms
    }

    /// Returns the start and the exclusive end of the range of pause markers.
    pub(super) fn pause_marker_range(&self) -> (Vec<u8>, Vec<u8>) {
        keys::prefix_range(format!("{}quiet/", self.base_key))
    }

    /// Builds the operation that writes a pause marker at `wall_ms`. It expires with `lease`.
    ///
    /// `ttl` is the policy's maximum ttl. It is part of the key, because policies that share a
    /// scope may have different ones.
    pub(super) fn put_pause_marker(&self, ttl: Duration, lease: i64, wall_ms: i64) -> Op {
        let length_ms = i64::try_from(pause_length(ttl).as_millis()).unwrap_or(i64::MAX);
        Op::Put(PutRequest {
            key: format!("{}quiet/{}", self.base_key, ttl.as_millis()).into_bytes(),
            value: wall_ms.saturating_add(length_ms).to_string().into_bytes(),
            lease,
        })
    }

    /// Builds the operation that writes the base key for this cluster. It never lowers the floor.
    pub(super) fn put_base_key(&self, cluster_id: u64, floor: u64) -> Op {
        let value = BaseValue {
            format: FORMAT_VERSION,
            cluster: cluster_id,
            floor: floor.max(self.value.floor),
            ..self.value.clone()
        };

        Op::Put(PutRequest {
            key: self.base_key(),
            value: value.encode(),
            lease: 0,
        })
    }
}
