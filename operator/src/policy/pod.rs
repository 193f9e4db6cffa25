//! Reads from a pod which policies it names, and where its sidecar listens.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use k8s_openapi::api::core::v1::{
    ContainerStateTerminated, ContainerStatus, Pod, PodSpec, PodStatus,
};
use pawl_crds::names::{
    DEFAULT_ADMIN_PORT, MAX_POLICIES_PER_POD, SIDECAR_CONTAINER, annotations, labels,
};

use crate::inject::is_mesh_container;

/// The termination grace period of a pod that does not set one.
const USUAL_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// How long a kubelet may take to notice a deletion, and to kill containers after their grace period.
const KUBELET_DELAY: Duration = Duration::from_secs(10);

/// The state of a pod, as far as its sidecar is concerned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PodState {
    /// It has no sidecar and never gets one, because the webhook did not see its creation.
    NoSidecar,
    /// It has no IP address yet.
    Starting,
    /// It has an address. The sidecar's admin server listens there.
    Running(SocketAddr),
    /// Its containers have ended, or it is being deleted. It no longer counts in the status of its policies.
    Ended,
}

/// The label selector of the watch.
pub fn selector() -> String {
    format!("{}=true", labels::INJECT)
}

/// The policies that a pod names, at most [`MAX_POLICIES_PER_POD`]. The webhook refuses longer lists, but does not
/// see every pod.
pub fn policies(pod: &Pod) -> BTreeSet<&str> {
    let names = annotation(pod, annotations::POLICIES).unwrap_or_default();
    names
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty())
        .take(MAX_POLICIES_PER_POD)
        .collect()
}

/// The state of the pod.
pub fn state(pod: &Pod) -> PodState {
    if pod.metadata.deletion_timestamp.is_some() || has_ended(pod) {
        return PodState::Ended;
    }
    if !has_sidecar(pod) {
        return PodState::NoSidecar;
    }
    let status = pod.status.as_ref();
    let address = status.and_then(|status| status.pod_ip.as_deref());
    match address.and_then(|address| address.parse::<IpAddr>().ok()) {
        Some(ip) => PodState::Running(SocketAddr::new(ip, admin_port(pod))),
        None => PodState::Starting,
    }
}

/// Whether the pod's sidecar may hold leases: from when the pod has a node or an address until all containers have
/// ended. A pod that is being deleted may still hold some.
pub fn may_lock(pod: &Pod) -> bool {
    let (spec, status) = (pod.spec.as_ref(), pod.status.as_ref());
    let has_node = spec.is_some_and(|spec| spec.node_name.is_some());
    let has_address = status.is_some_and(|status| status.pod_ip.is_some());
    (has_node || has_address) && has_sidecar(pod) && !has_ended(pod)
}

/// Whether all containers have ended and will not restart.
pub fn has_ended(pod: &Pod) -> bool {
    let status = pod.status.as_ref();
    let phase = status.and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

/// Since when the oldest process runs that may use the sidecar, or when the last one ended if none runs (RFC 3339, whole
/// seconds). Returns `None` while no such container was restarted or waits for that.
pub fn restarted(pod: &Pod) -> Option<String> {
    let containers: Vec<_> = callers(pod.status.as_ref()?).collect();
    if !containers.iter().any(|one| was_restarted(one)) {
        return None;
    }
    let states = || containers.iter().filter_map(|one| one.state.as_ref());
    let started = states().filter_map(|state| state.running.as_ref()?.started_at.as_ref());
    let now = states().filter_map(|state| state.terminated.as_ref());
    let before = containers.iter().filter_map(|one| last_end(one));
    let ended = now.chain(before).filter_map(|end| end.finished_at.as_ref());
    let since = started.min().or(ended.max())?;
    Some(since.0.to_string())
}

/// The containers that may use the sidecar.
fn callers(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    let lists = [
        &status.init_container_statuses,
        &status.container_statuses,
        &status.ephemeral_container_statuses,
    ];
    let all = lists.into_iter().flatten().flatten();
    all.filter(|one| one.name != SIDECAR_CONTAINER && !is_mesh_container(&one.name))
}

fn was_restarted(container: &ContainerStatus) -> bool {
    last_end(container).is_some()
}

/// The end of the container's last run before the present one.
fn last_end(container: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    container.last_state.as_ref()?.terminated.as_ref()
}

/// How long the containers of a deleted pod may still run. The kubelet deletes a pod after its containers have ended.
/// `kubectl delete --force` deletes it before that, and then the kubelet gives the containers their grace period.
pub fn linger(pod: &Pod) -> Duration {
    if has_ended(pod) {
        return Duration::ZERO;
    }
    let spec = pod.spec.as_ref();
    let seconds = spec.and_then(|spec| spec.termination_grace_period_seconds);
    let seconds = seconds.and_then(|seconds| u64::try_from(seconds).ok());
    let grace_period = seconds.map_or(USUAL_GRACE_PERIOD, Duration::from_secs);
    grace_period.saturating_add(KUBELET_DELAY)
}

/// Namespace and name of the pod.
pub fn name(pod: &Pod) -> (&str, &str) {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    (namespace, pod.metadata.name.as_deref().unwrap_or_default())
}

/// The uid, which differs when a pod is recreated with the same name.
pub fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// Removes the fields that the operator does not read, to save memory in large clusters.
pub fn trim(pod: &mut Pod) {
    let ours = [
        annotations::POLICIES,
        annotations::ADMIN_PORT,
        annotations::POLICY_SUM,
        annotations::RESTARTED,
    ];
    pod.metadata.labels = None;
    pod.metadata.owner_references = None;
    if let Some(kept) = &mut pod.metadata.annotations {
        kept.retain(|name, _| ours.contains(&name.as_str()));
    }
    pod.spec = pod.spec.take().map(|spec| {
        let mut sidecars = spec.init_containers.unwrap_or_default();
        sidecars.retain(|container| container.name == SIDECAR_CONTAINER);
        for sidecar in &mut sidecars {
            *sidecar = k8s_openapi::api::core::v1::Container {
                name: std::mem::take(&mut sidecar.name),
                ..Default::default()
            };
        }
        PodSpec {
            init_containers: Some(sidecars),
            node_name: spec.node_name,
            termination_grace_period_seconds: spec.termination_grace_period_seconds,
            ..PodSpec::default()
        }
    });
    pod.status = pod.status.take().map(|status| {
        // Read by `restarted`, which needs them after a restart only.
        let is_restarted = callers(&status).any(was_restarted);
        let containers = is_restarted.then(|| callers(&status).cloned().collect());
        PodStatus {
            container_statuses: containers,
            phase: status.phase,
            pod_ip: status.pod_ip,
            ..PodStatus::default()
        }
    });
}

fn has_sidecar(pod: &Pod) -> bool {
    let spec = pod.spec.as_ref();
    let containers = spec.and_then(|spec| spec.init_containers.as_ref());
    containers
        .into_iter()
        .flatten()
        .any(|container| container.name == SIDECAR_CONTAINER)
}

fn admin_port(pod: &Pod) -> u16 {
    annotation(pod, annotations::ADMIN_PORT)
        .and_then(|port| port.trim().parse().ok())
        .unwrap_or(DEFAULT_ADMIN_PORT)
}

/// The value of an annotation.
pub fn annotation<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    let annotations = pod.metadata.annotations.as_ref()?;
    annotations.get(name).map(String::as_str)
}

#[cfg(test)]
mod tests;
