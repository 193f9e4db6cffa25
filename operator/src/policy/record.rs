//! The *location record*: a ConfigMap that says where a policy stores its keys, and that outlives
//! the policy. It shares only its encoding with the lock records of the backends.
//!
//! A policy can be edited or recreated with a different server while sidecars still hold leases on
//! the first one. To detect this, the operator must know where the earlier version stored its keys.
//! The ConfigMap that sidecars mount is no help, because it is withdrawn during a move, and is
//! garbage-collected with the policy.
//!
//! The location record is therefore a second, small ConfigMap that has no owner. The operator
//! deletes it once no lease of the policy can exist. A finalizer on the policy would achieve the
//! same, but would block the deletion of a namespace whenever the operator is not running.

use k8s_openapi::api::core::v1::ConfigMap;
use pawl_crds::{ApiDuration, LockPolicy, StorageLocation, names::labels};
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
    /// The maximum ttl that a lease at this location can have.
    pub max_ttl: ApiDuration,
    /// Identifies the location until the next move. Addresses cannot do that for a sidecar that
    /// skips a version, because a series of edits can replace them all. It is `None` if an older
    /// operator has delivered the policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub location_id: Option<String>,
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

/// Returns the location id of a policy that has no earlier version. It is the same for all
/// generations, so that lost ConfigMaps are usually restored with the file that sidecars have.
pub fn first_location_id(policy: &ObservedPolicy) -> &str {
    policy.metadata.uid.as_deref().unwrap_or_default()
}

/// Returns a location id that no earlier version of a policy has had.
pub fn new_location_id(policy: &ObservedPolicy) -> String {
    format!("{}.{}", first_location_id(policy), policy.generation())
}

impl LocationRecord {
    /// Creates a record in the current format.
    pub fn new(uid: &str, location: StorageLocation, max_ttl: ApiDuration) -> Self {
        Self {
            format: FORMAT_VERSION,
            uid: uid.to_owned(),
            location,
            max_ttl,
            location_id: None,
            additions: Additions::new(),
        }
    }

    /// Builds the location record for a policy that is being delivered.
    ///
    /// `previous` describes the version before it. If that has the same location, its id is kept.
    /// So is a longer maximum ttl, because existing leases may still use it.
    pub fn for_policy(
        observed: &ObservedPolicy,
        policy: &LockPolicy,
        previous: Option<&Self>,
    ) -> Self {
        let uid = observed.metadata.uid.as_deref().unwrap_or_default();
        let mut record = Self::new(
            uid,
            policy.spec.storage_location(),
            policy.spec.lease.max_ttl,
        );
        let unmoved = previous.filter(|it| !it.location.is_moved_by(&record.location));

        let kept_id = unmoved.and_then(|it| it.location_id.clone());
        record.location_id = Some(kept_id.unwrap_or_else(|| match previous {
            Some(_) => new_location_id(observed),
            None => first_location_id(observed).to_owned(),
        }));
        record.inherit_from(unmoved)
    }

    /// Describes the last version that sidecars have received, given the stored record and the
    /// ConfigMap that they mount.
    ///
    /// While that ConfigMap has a policy, it decides the location and its id. The record is written
    /// first, so it can be ahead, and an older operator may have left it out or kept a stale id.
    pub fn last_delivered(stored: Option<Self>, mounted: Option<&ConfigMap>) -> Option<Self> {
        match mounted.and_then(Self::from_rendered) {
            Some(mounted) => Some(mounted.inherit_from(stored.as_ref())),
            None => stored,
        }
    }

    fn from_rendered(map: &ConfigMap) -> Option<Self> {
        let policy = pawl_crds::parse(map.data.as_ref()?.values().next()?).ok()?;
        // A deletion that orphans the ConfigMap removes its owner.
        let uid = render::owner_uid(map).unwrap_or_default();
        let spec = policy.spec;
        Some(Self {
            location_id: render::location_id(map),
            ..Self::new(uid, spec.storage_location(), spec.lease.max_ttl)
        })
    }

    fn inherit_from(mut self, previous: Option<&Self>) -> Self {
        if let Some(previous) = previous {
            self.max_ttl = self.max_ttl.max(previous.max_ttl);
            if self.uid == previous.uid {
                self.additions.clone_from(&previous.additions);
            }
        }
        self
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
