//! Converts between records and Lease objects.
//!
//! The record is stored in an annotation. The Lease's spec repeats the holder for human readers,
//! and Pawl never reads it.

use k8s_openapi::{
    api::coordination::v1::Lease, apimachinery::pkg::apis::meta::v1::MicroTime, jiff::Timestamp,
};
use pawl_lock::{
    PolicyName,
    record::{LockRecord, RecordVersion, heartbeat::HeartbeatId},
};
use serde_json::{Value, json};

use crate::{
    Scope,
    cas::store::{ConditionalWrite, RecordName, StoredRecord, short_hash},
};

const RECORD_ANNOTATION: &str = "pawl.dev/record";
const SCOPE_LABEL: &str = "pawl.dev/scope";

/// Maps the records of one scope to Leases named `pawl.<policy>.<name>`, and back.
pub(super) struct LeaseMapper {
    scope: Scope,
    /// The `<policy>` part of the Lease names: the policy's name or, if several policies share the
    /// scope through a prefix, a hash of that prefix.
    policy_segment: String,
}

impl LeaseMapper {
    pub(super) fn new(scope: Scope, policy: &PolicyName) -> Self {
        let policy = if scope.as_str().starts_with('=') {
            format!("prefix-{}", short_hash(scope.as_str()))
        } else {
            policy.to_string()
        };
        Self {
            scope,
            policy_segment: policy,
        }
    }

    pub(super) fn lease_name(&self, name: &RecordName) -> String {
        format!(
            "pawl.{}.{}",
            self.policy_segment,
            name.short_name(&self.scope)
        )
    }

    /// Returns the query parameter that selects all Leases of the scope.
    pub(super) fn selector(&self) -> String {
        format!(
            "labelSelector={SCOPE_LABEL}%3D{}",
            short_hash(self.scope.as_str())
        )
    }

    /// Returns the name and the contents of the record in a Lease, or `None` if it is not a lock
    /// or heartbeat of this scope.
    pub(super) fn named_record(&self, lease: Lease) -> Option<(RecordName, StoredRecord)> {
        let lease_name = lease.metadata.name.clone()?;
        let short_name = lease_name.strip_prefix(&format!("pawl.{}.", self.policy_segment))?;

        let stored = extract_record(lease);
        Some((
            RecordName::from_short_name(&self.scope, short_name, &stored.value)?,
            stored,
        ))
    }

    /// Builds the Lease object for a write. `wall_clock_ms` becomes its `renewTime`.
    pub(super) fn build_lease(&self, write: &ConditionalWrite<'_>, wall_clock_ms: i64) -> Value {
        let mut metadata = write.version.map_or_else(|| json!({}), preconditions);
        metadata["name"] = self.lease_name(write.name).into();
        metadata["annotations"] =
            json!({ RECORD_ANNOTATION: String::from_utf8_lossy(&write.value) });
        metadata["labels"] = json!({
            SCOPE_LABEL: short_hash(self.scope.as_str()),
            "pawl.dev/policy": self.policy_segment,
            "app.kubernetes.io/managed-by": "pawl-sidecar",
        });

        let claims = write.lock.iter().flat_map(|lock| &lock.claims);
        for heartbeat in claims.filter_map(|claim| claim.heartbeat) {
            metadata["labels"][heartbeat_label(heartbeat)] = "".into();
        }

        let mut spec = write
            .lock
            .and_then(holder_spec)
            .unwrap_or_else(|| json!({}));
        spec["renewTime"] = micro_time(wall_clock_ms);

        json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata, "spec": spec})
    }
}

/// Returns the label that marks the Leases whose holds this heartbeat extends.
pub(super) fn heartbeat_label(id: HeartbeatId) -> String {
    format!("heartbeat.pawl.dev/{id}")
}

/// Extracts the record from a Lease. A Lease of another program yields an empty value, which later
/// fails to parse.
pub(super) fn extract_record(lease: Lease) -> StoredRecord {
    let metadata = lease.metadata;
    let value = metadata
        .annotations
        .unwrap_or_default()
        .remove(RECORD_ANNOTATION);
    let parts = [metadata.uid, metadata.resource_version].map(Option::unwrap_or_default);
    StoredRecord::new(
        value.unwrap_or_default().into_bytes(),
        RecordVersion(parts.join("/").into()),
    )
}

/// Returns the fields that make a write conditional on `version`. Without the `uid`, the API server
/// would recreate a Lease that has been deleted.
pub(super) fn preconditions(version: &RecordVersion) -> Value {
    let (uid, resource_version) = version.0.split_once('/').unwrap_or_default();
    json!({"uid": uid, "resourceVersion": resource_version})
}

/// Builds the spec fields that show who holds the lock, or returns `None` if nobody does.
fn holder_spec(record: &LockRecord) -> Option<Value> {
    let mut holders = record.claims.iter().filter(|claim| claim.is_held());
    let first = holders.next()?;
    let identity = match holders.count() {
        0 => first.owner.to_string(),
        more => format!("{} and {more} more", first.owner),
    };

    Some(json!({
        "holderIdentity": identity,
        "leaseDurationSeconds": first.ttl.as_millis().div_ceil(1_000),
        "acquireTime": micro_time(first.since_ms),
    }))
}

fn micro_time(unix_ms: i64) -> Value {
    json!(Timestamp::from_millisecond(unix_ms).ok().map(MicroTime))
}
