//! ConfigMaps as the operator reads them. Anybody can give a ConfigMap the operator's label, so
//! only what the operator might have written is kept.

use std::collections::BTreeMap;

use k8s_openapi::{api::core::v1::ConfigMap, apimachinery::pkg::apis::meta::v1::OwnerReference};
use pawl_crds::{MAX_DOCUMENT_BYTES, names::labels};
use serde::Deserialize;

use super::render;
use crate::{
    response::{MetadataFields, Unused},
    watch::Observed,
};

/// No ConfigMap of the operator is larger, as JSON. Its escapes take more room than the file that
/// [`MAX_DOCUMENT_BYTES`] limits.
const MAX_BYTES: usize = 2 * MAX_DOCUMENT_BYTES;
/// A ConfigMap of the operator has one entry. This leaves room for a later version, or an edit.
const MAX_ENTRIES: usize = 3;
/// The finalizers that a deletion can add, and that the garbage collector removes.
const DELETION_FINALIZERS: [&str; 2] = ["orphan", "foregroundDeletion"];

/// A ConfigMap with only its identity, its data, its owners and the operator's labels.
///
/// The operator never makes a ConfigMap that has another name, is larger than [`MAX_BYTES`], is
/// immutable, or has binary data or a finalizer. Such a ConfigMap keeps only its identity, and so
/// counts as somebody else's.
#[derive(Clone, Deserialize)]
#[serde(from = "ConfigMapFields")]
pub(super) struct ObservedConfigMap(pub(super) ConfigMap);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ConfigMapFields {
    metadata: MetadataFields<LabelFields, Unused, Vec<OwnerReference>, Vec<String>>,
    data: Option<BTreeMap<String, String>>,
    binary_data: Option<Unused>,
    immutable: Option<bool>,
}

#[derive(Default, Deserialize)]
struct LabelFields {
    #[serde(rename = "app.kubernetes.io/managed-by")]
    managed_by: Option<String>,
    #[serde(rename = "pawl.dev/policy")]
    policy: Option<String>,
}

impl From<ConfigMapFields> for ObservedConfigMap {
    fn from(mut fields: ConfigMapFields) -> Self {
        let LabelFields { managed_by, policy } = fields.metadata.labels.take().unwrap_or_default();
        let owners = fields.metadata.owner_references.take();
        let finalizers = fields.metadata.finalizers.take().unwrap_or_default();
        let mut map = ConfigMap {
            metadata: fields.metadata.into_identity(),
            ..ConfigMap::default()
        };

        let is_small = || {
            let content = serde_json::to_vec(&(&fields.data, &owners));
            fields.data.as_ref().map_or(0, BTreeMap::len) <= MAX_ENTRIES
                && content.is_ok_and(|json| json.len() <= MAX_BYTES)
        };
        let can_be_deleted = finalizers
            .iter()
            .all(|finalizer| DELETION_FINALIZERS.contains(&finalizer.as_str()));
        let can_be_replaced = fields.binary_data.is_none() && fields.immutable != Some(true);

        // Check the name here too, because a whole page of a list is in memory before the cache can
        // drop any of its items.
        if has_reserved_name(&map) && can_be_deleted && can_be_replaced && is_small() {
            let labels = [(labels::MANAGED_BY, managed_by), (labels::POLICY, policy)];
            let labels = labels
                .into_iter()
                .filter_map(|(name, value)| Some((name.to_owned(), value?)));
            map.metadata.labels = Some(labels.collect());
            map.metadata.owner_references = owners;
            map.data = fields.data;
        }
        Self(map)
    }
}

impl Observed for ObservedConfigMap {
    type Cached = ConfigMap;

    fn into_cached(self) -> Option<ConfigMap> {
        Some(self.0).filter(has_reserved_name)
    }
}

/// Returns whether the chart's admission policy lets only the operator write this ConfigMap.
fn has_reserved_name(map: &ConfigMap) -> bool {
    let name = map.metadata.name.as_deref().unwrap_or_default();
    name.starts_with(render::NAME_PREFIX)
}
