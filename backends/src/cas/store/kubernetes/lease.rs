//! A record as a Lease. The record is an annotation; the spec repeats its holder for people, and is never read.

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
    cas::store::{ConditionalWrite, RecordName, StoredRecord, hash},
};

const RECORD: &str = "pawl.dev/record";
const SCOPE: &str = "pawl.dev/scope";

/// The Leases of one scope: `pawl.<policy>.<name>`.
pub(super) struct Leases {
    scope: Scope,
    /// The policy's name, or a hash of the prefix that several policies share.
    policy: String,
}

impl Leases {
    pub(super) fn new(scope: Scope, policy: &PolicyName) -> Self {
        let policy = if scope.as_str().starts_with('=') {
            format!("prefix-{}", hash(scope.as_str()))
        } else {
            policy.to_string()
        };
        Self { scope, policy }
    }

    pub(super) fn name(&self, name: &RecordName) -> String {
        format!("pawl.{}.{}", self.policy, name.short(&self.scope))
    }

    /// The query that selects all of them.
    pub(super) fn selector(&self) -> String {
        format!("labelSelector={SCOPE}%3D{}", hash(self.scope.as_str()))
    }

    /// The record in a Lease, and its name.
    pub(super) fn named(&self, lease: Lease) -> Option<(RecordName, StoredRecord)> {
        let object = lease.metadata.name.clone()?;
        let short = object.strip_prefix(&format!("pawl.{}.", self.policy))?;
        let stored = stored(lease);
        Some((
            RecordName::of_short(&self.scope, short, &stored.value)?,
            stored,
        ))
    }

    /// The Lease that a write stores.
    pub(super) fn object(&self, put: &ConditionalWrite<'_>, wall: i64) -> Value {
        let mut metadata = put.version.map_or_else(|| json!({}), preconditions);
        metadata["name"] = self.name(put.name).into();
        metadata["annotations"] = json!({ RECORD: String::from_utf8_lossy(&put.value) });
        metadata["labels"] = json!({
            SCOPE: hash(self.scope.as_str()),
            "pawl.dev/policy": self.policy,
            "app.kubernetes.io/managed-by": "pawl-sidecar",
        });
        let claims = put.lock.iter().flat_map(|lock| &lock.claims);
        for heartbeat in claims.filter_map(|claim| claim.heartbeat) {
            metadata["labels"][heartbeat_label(heartbeat.id)] = "".into();
        }
        let mut spec = put.lock.and_then(holder).unwrap_or_else(|| json!({}));
        spec["renewTime"] = time(wall);
        json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata, "spec": spec})
    }
}

/// The label of the Leases with a hold that this heartbeat extends.
pub(super) fn heartbeat_label(id: HeartbeatId) -> String {
    format!("heartbeat.pawl.dev/{id}")
}

/// The record in a Lease. That of another program has an empty value, which is refused when it is parsed.
pub(super) fn stored(lease: Lease) -> StoredRecord {
    let metadata = lease.metadata;
    let value = metadata.annotations.unwrap_or_default().remove(RECORD);
    let parts = [metadata.uid, metadata.resource_version].map(Option::unwrap_or_default);
    StoredRecord::new(
        value.unwrap_or_default().into_bytes(),
        RecordVersion(parts.join("/").into()),
    )
}

/// The fields that a write compares. Without the `uid`, the API server would create a deleted Lease anew.
pub(super) fn preconditions(version: &RecordVersion) -> Value {
    let (uid, version) = version.0.split_once('/').unwrap_or_default();
    json!({"uid": uid, "resourceVersion": version})
}

fn holder(record: &LockRecord) -> Option<Value> {
    let mut holders = record.claims.iter().filter(|claim| claim.is_held());
    let first = holders.next()?;
    let identity = match holders.count() {
        0 => first.owner.to_string(),
        more => format!("{} and {more} more", first.owner),
    };
    Some(json!({
        "holderIdentity": identity,
        "leaseDurationSeconds": first.ttl.as_millis().div_ceil(1_000),
        "acquireTime": time(first.since_ms),
    }))
}

fn time(millis: i64) -> Value {
    json!(Timestamp::from_millisecond(millis).ok().map(MicroTime))
}
