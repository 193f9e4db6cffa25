//! The fields of a pod's JSON from which an [`ObservedPod`] is made. All others are skipped.

use std::{collections::BTreeSet, time::Duration};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pawl_crds::{
    is_policy_name,
    names::{DEFAULT_ADMIN_PORT, MAX_POLICIES_PER_POD, SIDECAR_CONTAINER},
};
use serde::Deserialize;

use super::{LeaderLabel, ObservedPod};
use crate::{inject::is_mesh_container, policy::render, response::MetadataFields};

/// The termination grace period of a pod that does not set one.
const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The operator's own annotations are shorter than this.
const MAX_ANNOTATION_BYTES: usize = 64;

#[derive(Deserialize)]
pub(super) struct PodFields {
    metadata: MetadataFields<LabelFields, AnnotationFields>,
    spec: Option<SpecFields>,
    status: Option<StatusFields>,
}

#[derive(Default, Deserialize)]
struct LabelFields {
    #[serde(rename = "pawl.dev/leading")]
    leading: Option<String>,
}

#[derive(Default, Deserialize)]
struct AnnotationFields {
    #[serde(rename = "pawl.dev/policies")]
    policies: Option<String>,
    #[serde(rename = "pawl.dev/admin-port")]
    admin_port: Option<String>,
    #[serde(rename = "pawl.dev/policy-sum")]
    policy_checksum: Option<String>,
    #[serde(rename = "pawl.dev/restarted")]
    restarted: Option<String>,
    #[serde(rename = "pawl.dev/leader")]
    leader: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SpecFields {
    init_containers: Vec<ContainerFields>,
    node_name: Option<String>,
    termination_grace_period_seconds: Option<i64>,
    volumes: Vec<VolumeFields>,
}

/// A volume, or a source of a projected volume.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct VolumeFields {
    config_map: Option<ConfigMapFields>,
    projected: Option<ProjectedFields>,
}

#[derive(Deserialize)]
struct ConfigMapFields {
    name: Option<String>,
}

#[derive(Deserialize)]
struct ProjectedFields {
    sources: Option<Vec<VolumeFields>>,
}

#[derive(Deserialize)]
struct ContainerFields {
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct StatusFields {
    phase: String,
    #[serde(rename = "podIP")]
    pod_ip: String,
    init_container_statuses: Vec<ContainerStatusFields>,
    container_statuses: Vec<ContainerStatusFields>,
    ephemeral_container_statuses: Vec<ContainerStatusFields>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerStatusFields {
    name: String,
    state: StateFields,
    last_state: StateFields,
}

#[derive(Default, Deserialize)]
struct StateFields {
    running: Option<RunFields>,
    terminated: Option<RunFields>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RunFields {
    started_at: Option<Time>,
    finished_at: Option<Time>,
}

impl From<PodFields> for ObservedPod {
    fn from(mut pod: PodFields) -> Self {
        let labels = pod.metadata.labels.take().unwrap_or_default();
        let annotations = pod.metadata.annotations.take().unwrap_or_default();
        let spec = pod.spec.unwrap_or_default();
        let status = pod.status.unwrap_or_default();

        let policies = annotations.policies.unwrap_or_default();
        let policies = policies
            .split(',')
            .map(str::trim)
            .filter(|name| !name.is_empty())
            .take(MAX_POLICIES_PER_POD)
            .filter(|name| is_policy_name(name));
        let is_short = |value: &String| value.len() <= MAX_ANNOTATION_BYTES;
        let admin_port = annotations
            .admin_port
            .and_then(|port| port.trim().parse().ok());
        let grace_seconds = spec.termination_grace_period_seconds;
        let grace_seconds = grace_seconds.and_then(|seconds| u64::try_from(seconds).ok());

        Self {
            metadata: pod.metadata.into_identity(),
            policies: policies.map(str::to_owned).collect(),
            policy_checksum: annotations.policy_checksum.filter(is_short),
            announced_restart: annotations.restarted.filter(is_short),
            leader_key: annotations.leader.and_then(|text| text.parse().ok()),
            leader_label: labels.leading.map(|value| match value.as_str() {
                "true" => LeaderLabel::Leading,
                _ => LeaderLabel::Pending,
            }),
            restart_time: restart_time(&status),
            has_terminated: matches!(&*status.phase, "Succeeded" | "Failed"),
            mounted_policies: mounted_policies(&spec.volumes),
            has_sidecar: spec
                .init_containers
                .iter()
                .any(|it| it.name == SIDECAR_CONTAINER),
            has_node: spec.node_name.is_some(),
            ip: status.pod_ip.parse().ok(),
            admin_port: admin_port.unwrap_or(DEFAULT_ADMIN_PORT),
            grace_period: grace_seconds.map_or(DEFAULT_GRACE_PERIOD, Duration::from_secs),
        }
    }
}

/// Returns the policies whose ConfigMaps are among `volumes`, unless they exceed the maximum.
fn mounted_policies(volumes: &[VolumeFields]) -> Option<BTreeSet<String>> {
    let projected = volumes
        .iter()
        .filter_map(|it| it.projected.as_ref()?.sources.as_ref());
    let policies: BTreeSet<_> = volumes
        .iter()
        .chain(projected.flatten())
        .filter_map(|source| source.config_map.as_ref()?.name.as_deref())
        .filter_map(|name| name.strip_prefix(render::NAME_PREFIX))
        .filter(|name| is_policy_name(name))
        .map(str::to_owned)
        .collect();
    (policies.len() <= MAX_POLICIES_PER_POD).then_some(policies)
}

/// Computes [`ObservedPod::restart_time`]. All containers may use the sidecar, except the sidecar
/// itself and those of service meshes.
fn restart_time(status: &StatusFields) -> Option<String> {
    let lists = [
        &status.init_container_statuses,
        &status.container_statuses,
        &status.ephemeral_container_statuses,
    ];
    let containers = || {
        let all = lists.into_iter().flatten();
        all.filter(|it| it.name != SIDECAR_CONTAINER && !is_mesh_container(&it.name))
    };
    if containers().all(|container| container.last_state.terminated.is_none()) {
        return None;
    }

    let start_times = containers().filter_map(|it| it.state.running.as_ref()?.started_at.as_ref());
    let exit_times = containers()
        .flat_map(|container| [&container.state, &container.last_state])
        .filter_map(|state| state.terminated.as_ref()?.finished_at.as_ref());

    let since = start_times.min().or(exit_times.max())?;
    Some(since.0.to_string())
}
