//! The keys of a scope that belong to none of its locks.
//!
//! | key | lease | value |
//! |---|---|---|
//! | `pawl/base/<scope>\|` | none | [`Form`]: the cluster that the scope was written to, and the floor of tokens |
//! | `pawl/base/<scope>\|quiet/<ttl>` | that ttl | empty: no grant takes effect, because the cluster was restored |
//!
//! Each write compares the revision of the first one, which changes before unused records are deleted.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    name,
    proto::{KeyValue, Op, PutRequest, RangeRequest},
};
use crate::Scope;

/// The last known state.
#[derive(Clone, Debug)]
pub(super) struct Base {
    /// The key of `Form`.
    own: String,
    /// The revision that last wrote it; 0 if it does not exist.
    pub(super) revision: i64,
    form: Form,
    is_quiet: bool,
}

#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Form {
    cluster: u64,
    floor: u64,
}

impl Base {
    pub(super) fn new(scope: &Scope) -> Self {
        Self {
            own: format!("pawl/base/{scope}|"),
            revision: 0,
            form: Form::default(),
            is_quiet: false,
        }
    }

    /// A read of all of it.
    pub(super) fn read(&self) -> RangeRequest {
        RangeRequest::of(name::range(self.own.clone()))
    }

    /// The state that a [`Self::read`] answered. A value that is not Pawl's is an error, because it may hide a floor.
    pub(super) fn of(&self, kvs: Vec<KeyValue>) -> serde_json::Result<Self> {
        let mut base = Self {
            revision: 0,
            form: Form::default(),
            is_quiet: false,
            own: self.own.clone(),
        };
        for kv in kvs {
            if kv.key == base.key() {
                base.revision = kv.mod_revision;
                base.form = serde_json::from_slice(&kv.value)?;
            } else {
                base.is_quiet = true;
            }
        }
        Ok(base)
    }

    /// Whether the scope was written to this cluster.
    pub(super) const fn is_of(&self, cluster: u64) -> bool {
        self.revision > 0 && self.form.cluster == cluster
    }

    /// Whether the scope was written to another cluster, of which this one is a copy.
    pub(super) const fn is_of_another(&self, cluster: u64) -> bool {
        self.revision > 0 && self.form.cluster != cluster
    }

    /// The highest token of all records that were deleted.
    pub(super) const fn floor(&self) -> u64 {
        self.form.floor
    }

    pub(super) fn key(&self) -> Vec<u8> {
        self.own.clone().into_bytes()
    }

    /// Whether nothing may be granted.
    pub(super) const fn is_quiet(&self) -> bool {
        self.is_quiet
    }

    /// The first key, and the end, of those that keep the scope quiet.
    pub(super) fn quiet_range(&self) -> (Vec<u8>, Vec<u8>) {
        name::range(format!("{}quiet/", self.own))
    }

    /// Keeps the scope quiet for the longest ttl of a policy. Policies that share keys may have different ones.
    pub(super) fn put_quiet(&self, ttl: Duration, lease: i64) -> Op {
        Op::Put(PutRequest {
            key: format!("{}quiet/{}", self.own, ttl.as_millis()).into_bytes(),
            value: Vec::new(),
            lease,
        })
    }

    /// Writes `Form` for this cluster, with a floor that is not lower than before.
    pub(super) fn put(&self, cluster: u64, floor: u64) -> Op {
        let form = Form {
            cluster,
            floor: floor.max(self.form.floor),
        };
        Op::Put(PutRequest {
            key: self.key(),
            value: serde_json::to_vec(&form).expect("numbers are JSON"),
            lease: 0,
        })
    }
}
