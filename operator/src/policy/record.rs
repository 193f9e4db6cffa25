//! The *location record*: a ConfigMap that says where a `Correctness` policy stores its keys, and
//! that outlives the policy. It is unrelated to the lock records of the backends.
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

use super::{ObservedPolicy, render};

/// The suffix of a location record's name. Policy names cannot contain a dot, so the name never
/// collides with that of another policy's ConfigMap.
const NAME_SUFFIX: &str = ".location";

/// The content of a location record. It describes the last policy with a given name that was
/// delivered to sidecars.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LocationRecord {
    /// The policy's uid, which changes when a policy is recreated with the same name.
    pub uid: String,
    /// Where the policy stores its keys, or `None` if a newer operator wrote a format that this one
    /// cannot read.
    pub location: Option<StorageLocation>,
    /// The maximum ttl that a lease of the policy can have.
    pub max_ttl: ApiDuration,
}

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
        let uid = observed.metadata.uid.clone().unwrap_or_default();
        let previous_max_ttl = previous
            .filter(|previous| previous.uid == uid)
            .map(|previous| previous.max_ttl);

        (policy.spec.purpose == Purpose::Correctness).then(|| Self {
            uid,
            location: Some(policy.spec.storage_location()),
            max_ttl: policy
                .spec
                .lease
                .max_ttl
                .max(previous_max_ttl.unwrap_or_default()),
        })
    }

    /// Derives the same information from the ConfigMap that sidecars mount. This covers the
    /// policies that have no stored location record, because their purpose was `Efficiency`.
    pub fn from_rendered(map: &ConfigMap) -> Option<Self> {
        let policy = pawl_crds::parse(map.data.as_ref()?.values().next()?).ok()?;
        Some(Self {
            uid: render::owner_uid(map)?.to_owned(),
            location: Some(policy.spec.storage_location()),
            max_ttl: policy.spec.lease.max_ttl,
        })
    }

    /// Parses a stored location record. Returns `None` if the uid or the maximum ttl is missing or
    /// malformed.
    pub fn from_config_map(map: &ConfigMap) -> Option<Self> {
        let field = |name: &str| map.data.as_ref()?.get(name).map(String::as_str);
        Some(Self {
            uid: field("uid")?.to_owned(),
            location: field("location").and_then(|json| serde_json::from_str(json).ok()),
            max_ttl: field("maxTtl")?.parse().ok()?,
        })
    }

    /// Returns the ConfigMap that stores this record.
    pub fn to_config_map(&self, namespace: &str, policy: &str) -> ConfigMap {
        let location = serde_json::to_string(&self.location)
            .expect("a storage location always serializes to JSON");
        let data = [
            ("uid".to_owned(), self.uid.clone()),
            ("location".to_owned(), location),
            ("maxTtl".to_owned(), self.max_ttl.to_string()),
        ];
        render::labeled_config_map(config_map_name(policy), namespace, policy, data.into())
    }
}

#[cfg(test)]
mod tests;
