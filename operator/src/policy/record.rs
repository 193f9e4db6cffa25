//! The *location record*: a ConfigMap that says where a `Correctness` policy stores its keys, and
//! that outlives the policy. It shares only its encoding with the lock records of the backends.
//!
//! A policy can be deleted and recreated with a different server while sidecars still hold leases
//! on the first one. To detect this, the operator must know where the deleted policy stored its
//! keys. The ConfigMap that sidecars mount is no help, because it is garbage-collected with the
//! policy.
//!
//! The location record is therefore a second, small ConfigMap that has no owner. The operator
//! deletes it once no lease of the policy can exist. A finalizer on the policy would achieve the
//! same, but would block the deletion of a namespace whenever the operator is not running.

use k8s_openapi::api::core::v1::ConfigMap;
use pawl_crds::{ApiDuration, LockPolicy, Purpose, StorageLocation, names::labels};
use pawl_lock::record::{Additions, FORMAT_VERSION, RecordCodec, RecordParseError};
use serde::{Deserialize, Serialize};

use super::{ObservedPolicy, render};

/// The suffix of a location record's name. Policy names cannot contain a dot, so the name never
/// collides with that of another policy's ConfigMap.
const NAME_SUFFIX: &str = ".location";
/// The entry of the ConfigMap that contains the record.
const ENTRY: &str = "record.json";

/// The content of a location record. It describes the last policy with a given name that was
/// delivered to sidecars.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocationRecord {
    format: u32,
    /// The policy's uid, which changes when a policy is recreated with the same name.
    pub uid: String,
    /// Where the policy stores its keys.
    pub location: StorageLocation,
    /// The maximum ttl that a lease of the policy can have.
    pub max_ttl: ApiDuration,
    #[serde(flatten)]
    additions: Additions,
}

impl RecordCodec for LocationRecord {}

/// Returns the name of a policy's location record.
pub fn config_map_name(policy: &str) -> String {
    format!("{}{NAME_SUFFIX}", render::config_map_name(policy))
}

/// Returns the name of the policy whose location record is `map`, or `None` if `map` is some other
/// ConfigMap.
pub fn policy_name(map: &ConfigMap) -> Option<&str> {
    let policy = map.metadata.labels.as_ref()?.get(labels::POLICY)?;
    (map.metadata.name.as_deref() == Some(config_map_name(policy).as_str())).then_some(policy)
}

impl LocationRecord {
    /// Creates a record in the current format.
    pub fn new(uid: &str, location: StorageLocation, max_ttl: ApiDuration) -> Self {
        Self {
            format: FORMAT_VERSION,
            uid: uid.to_owned(),
            location,
            max_ttl,
            additions: Additions::new(),
        }
    }

    /// Builds the location record for a policy that is being delivered. Returns `None` unless the
    /// policy's purpose is `Correctness`.
    ///
    /// `previous` is the existing record. If it belongs to the same policy and has a longer maximum
    /// ttl, that ttl is kept, because existing leases may still use it.
    pub fn for_policy(
        observed: &ObservedPolicy,
        policy: &LockPolicy,
        previous: Option<&Self>,
    ) -> Option<Self> {
        let spec = &policy.spec;
        let uid = observed.metadata.uid.as_deref().unwrap_or_default();
        let mut record = Self::new(uid, spec.storage_location(), spec.lease.max_ttl);

        if let Some(previous) = previous.filter(|previous| previous.uid == uid) {
            record.max_ttl = record.max_ttl.max(previous.max_ttl);
            record.additions.clone_from(&previous.additions);
        }
        (spec.purpose == Purpose::Correctness).then_some(record)
    }

    /// Derives the same information from the ConfigMap that sidecars mount. This covers the
    /// policies that have no stored location record, because their purpose was `Efficiency`.
    pub fn from_rendered(map: &ConfigMap) -> Option<Self> {
        let policy = pawl_crds::parse(map.data.as_ref()?.values().next()?).ok()?;
        let uid = render::owner_uid(map)?;
        let spec = policy.spec;
        Some(Self::new(uid, spec.storage_location(), spec.lease.max_ttl))
    }

    /// Parses a stored location record. Returns `None` if the ConfigMap is empty, because the
    /// operator exited between creating and filling it.
    ///
    /// # Errors
    /// Fails if this version cannot read the record, which must then be left unchanged.
    pub fn from_config_map(map: &ConfigMap) -> Result<Option<Self>, RecordParseError> {
        let Some(data) = map.data.as_ref().filter(|data| !data.is_empty()) else {
            return Ok(None);
        };

        let value = data.get(ENTRY).map_or("", String::as_str);
        Self::parse(value.as_bytes()).map(Some)
    }

    /// Returns the ConfigMap that stores this record.
    pub fn to_config_map(&self, namespace: &str, policy: &str) -> ConfigMap {
        let value = String::from_utf8_lossy(&self.encode()).into_owned();
        let data = [(ENTRY.to_owned(), value)];
        render::labeled_config_map(config_map_name(policy), namespace, policy, data.into())
    }
}

#[cfg(test)]
mod tests;
