//! Renders a policy into the ConfigMap that sidecars mount.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Resource as _, ResourceExt as _, api::ObjectMeta};
use pawl_crds::names::{FIELD_MANAGER, labels};
use sha2::{Digest as _, Sha256};

use super::ObservedPolicy;

/// The name of a policy's ConfigMap. It has at most 75 characters, because a policy's name has at most 63.
pub fn name(policy: &str) -> String {
    format!("pawl-policy-{policy}")
}

/// The label selector of the watch.
pub fn selector() -> String {
    format!("{}={FIELD_MANAGER}", labels::MANAGED_BY)
}

/// Whether the operator has created a ConfigMap.
pub fn is_ours(map: &ConfigMap) -> bool {
    map.labels().get(labels::MANAGED_BY).map(String::as_str) == Some(FIELD_MANAGER)
}

/// The policy that a ConfigMap was rendered from; none if the operator did not create it.
pub fn policy_of(map: &ConfigMap) -> Option<&str> {
    let policy = map.labels().get(labels::POLICY)?;
    (is_ours(map) && map.name_any() == name(policy)).then_some(policy)
}

/// The ConfigMap of a policy.
pub fn config_map(policy: &ObservedPolicy) -> ConfigMap {
    let document =
        serde_yaml::to_string(&policy.document()).expect("JSON with text keys is always YAML");
    let data = [(format!("{}.yaml", policy.name()), document)];
    let mut map = labelled(
        name(policy.name()),
        policy.namespace(),
        policy.name(),
        data.into(),
    );
    // The owner reference lets the garbage collector delete the ConfigMap with the policy. A finalizer could block the
    // deletion of a namespace.
    map.metadata.owner_references = policy.owner_ref(&()).map(|owner| vec![owner]);
    map
}

/// A ConfigMap with the labels of the operator and of a policy.
pub fn labelled(
    name: String,
    namespace: &str,
    policy: &str,
    data: BTreeMap<String, String>,
) -> ConfigMap {
    let labels = [
        (labels::MANAGED_BY, FIELD_MANAGER),
        (labels::POLICY, policy),
    ];
    let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned()));
    ConfigMap {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: Some(namespace.to_owned()),
            labels: Some(labels.into()),
            ..ObjectMeta::default()
        },
        data: Some(data),
        ..ConfigMap::default()
    }
}

/// Whether a ConfigMap has everything that is `wanted`. Labels that others added are ignored.
pub fn is_current(existing: &ConfigMap, wanted: &ConfigMap) -> bool {
    let is_there = |(name, value)| existing.labels().get(name) == Some(value);
    existing.data == wanted.data
        && existing.owner_references() == wanted.owner_references()
        && wanted.labels().iter().all(is_there)
}

/// The uid of the policy that owns a ConfigMap.
pub fn owner(map: &ConfigMap) -> Option<&str> {
    let owners = map.metadata.owner_references.as_deref()?;
    owners.first().map(|owner| owner.uid.as_str())
}

/// The generation of the policy that a ConfigMap was rendered from.
pub fn generation(map: &ConfigMap) -> Option<i64> {
    let document = map.data.as_ref()?.values().next()?;
    let document: serde_json::Value = serde_yaml::from_str(document).ok()?;
    document["metadata"]["generation"].as_i64()
}

/// A checksum of the ConfigMaps of a pod's policies, as 16 hexadecimal digits. Policies without a ConfigMap are
/// included, so that the sum changes when one is created or deleted.
pub fn sum<'a>(rendered: impl IntoIterator<Item = (&'a str, Option<&'a ConfigMap>)>) -> String {
    let mut sum = Sha256::new();
    let mut add = |text: &str| {
        sum.update(text.len().to_be_bytes());
        sum.update(text);
    };
    for (policy, map) in rendered {
        add(policy);
        let data = map.and_then(|map| map.data.as_ref());
        for (file, text) in data.into_iter().flatten() {
            add(file);
            add(text);
        }
    }
    let mut first = [0; 8];
    first.copy_from_slice(&sum.finalize()[..8]);
    format!("{:016x}", u64::from_be_bytes(first))
}

#[cfg(test)]
mod tests;
