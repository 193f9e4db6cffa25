//! Remembers where a policy for `Correctness` keeps its keys, also after the policy was deleted.
//!
//! A policy can be deleted and recreated with another server, while sidecars still hold leases at the first one.
//! To see that, the operator has to know where the deleted policy kept its keys. The ConfigMap that sidecars mount
//! does not help, because it is garbage-collected with the policy. So the operator keeps a second, small ConfigMap
//! without an owner, and deletes it when no lease of the policy can exist. A finalizer on the policy would do the
//! same, but then a namespace could not be deleted while the operator is gone.

use k8s_openapi::api::core::v1::ConfigMap;
use pawl_crds::{ApiDuration, LockPolicy, Purpose, StorageLocation, names::labels};

use super::{ObservedPolicy, render};

/// The dot keeps this name apart from the ConfigMaps of all other policies, because names of policies have none.
const SUFFIX: &str = ".place";

/// The last policy of a name that sidecars were given.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The policy's uid, which differs when a policy is recreated with the same name.
    pub uid: String,
    /// Where the policy keeps its keys; none if a newer operator wrote a format that this one cannot read.
    pub place: Option<StorageLocation>,
    /// The longest ttl that a lease of the policy can have.
    pub max_ttl: ApiDuration,
}

/// The name of a policy's record.
pub fn name(policy: &str) -> String {
    format!("{}{SUFFIX}", render::name(policy))
}

/// The policy whose record a ConfigMap is, if it is one.
pub fn policy_of(map: &ConfigMap) -> Option<&str> {
    let policy = map.metadata.labels.as_ref()?.get(labels::POLICY)?;
    (map.metadata.name.as_deref() == Some(name(policy).as_str())).then_some(policy)
}

impl Record {
    /// The record for a policy that sidecars are given; none unless it is for `Correctness`. `before` is the current
    /// record: its ttl is kept if it is longer, because leases may still have it.
    pub fn of(
        observed: &ObservedPolicy,
        policy: &LockPolicy,
        before: Option<&Self>,
    ) -> Option<Self> {
        let uid = observed.metadata.uid.clone().unwrap_or_default();
        let longest = before
            .filter(|before| before.uid == uid)
            .map(|before| before.max_ttl);
        (policy.spec.purpose == Purpose::Correctness).then(|| Self {
            uid,
            place: Some(policy.spec.place()),
            max_ttl: policy.spec.lease.max_ttl.max(longest.unwrap_or_default()),
        })
    }

    /// A record made from the ConfigMap that sidecars mount. It serves where no record exists, because the policy was
    /// for `Efficiency` or an older operator rendered it.
    pub fn of_rendered(map: &ConfigMap) -> Option<Self> {
        let policy = pawl_crds::parse(map.data.as_ref()?.values().next()?).ok()?;
        Some(Self {
            uid: render::owner(map)?.to_owned(),
            place: Some(policy.spec.place()),
            max_ttl: policy.spec.lease.max_ttl,
        })
    }

    /// Reads a record from its ConfigMap.
    pub fn read(map: &ConfigMap) -> Option<Self> {
        let field = |name: &str| map.data.as_ref()?.get(name).map(String::as_str);
        Some(Self {
            uid: field("uid")?.to_owned(),
            place: field("place").and_then(|place| serde_json::from_str(place).ok()),
            max_ttl: field("maxTtl")?.parse().ok()?,
        })
    }

    /// The ConfigMap that stores the record.
    pub fn config_map(&self, namespace: &str, policy: &str) -> ConfigMap {
        let place = serde_json::to_string(&self.place).expect("plain data is always JSON");
        let data = [
            ("uid".to_owned(), self.uid.clone()),
            ("place".to_owned(), place),
            ("maxTtl".to_owned(), self.max_ttl.to_string()),
        ];
        render::labelled(name(policy), namespace, policy, data.into())
    }
}

#[cfg(test)]
mod tests;
