//! Record versions, which are valid only in the session that read them.
//!
//! A cluster that is restored from a backup reaches the same revisions again, with other content.
//! If that happens while a sidecar is disconnected, no response shows it, and a write that compares
//! a cached revision could overwrite another holder.

use std::sync::Arc;

use pawl_lock::record::RecordVersion;

use super::{connection::OpenEtcdConnection, proto::KeyValue};
use crate::cas::store::StoredRecord;

/// A period in which the cluster's history is known to be continuous. It ends with its connection,
/// or when a restore is detected behind a proxy that kept the connection open.
pub(super) struct EtcdSession {
    pub(super) connection: Arc<OpenEtcdConnection>,
    number: u64,
}

impl EtcdSession {
    pub(super) const fn new(connection: Arc<OpenEtcdConnection>, number: u64) -> Self {
        Self { connection, number }
    }

    /// Returns the version of a record that was written at `revision`.
    pub(super) fn version(&self, revision: i64) -> RecordVersion {
        RecordVersion(format!("{}/{revision}", self.number).into())
    }

    /// Returns the revision in `version`, or `None` if the version comes from another session.
    pub(super) fn revision(&self, version: &RecordVersion) -> Option<i64> {
        let (number, revision) = version.0.split_once('/')?;
        if number.parse() != Ok(self.number) {
            return None;
        }
        revision.parse().ok()
    }

    /// Converts a key-value pair that was read in this session to a record.
    pub(super) fn to_stored_record(&self, kv: KeyValue) -> StoredRecord {
        StoredRecord::new(kv.value, self.version(kv.mod_revision))
    }
}
