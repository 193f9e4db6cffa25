//! Extracts what the operator needs to know from a pod, such as the policies that it references and
//! the address of its sidecar.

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
const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// How long a kubelet may take to notice a deletion and to kill the containers once their grace
/// period has elapsed.
const KUBELET_DELAY: Duration = Duration::from_secs(10);

/// The state of a pod, as far as its sidecar is concerned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PodState {
    /// The pod has no sidecar and will never get one, because the webhook did not see its creation.
    NoSidecar,
    /// The pod has no IP address yet.
    Starting,
    /// The pod has an IP address, and the sidecar's admin server listens on this socket address.
    Running(SocketAddr),
    /// The pod's containers have terminated, or the pod is being deleted. It no longer counts
    /// towards the status of its policies.
    TerminatingOrTerminated,
}

/// Returns the label selector for the pods that opt in to injection.
pub fn label_selector() -> String {
    format!("{}=true", labels::INJECT)
}

/// Returns the names of the policies that a pod references, up to [`MAX_POLICIES_PER_POD`]. The
/// webhook rejects longer lists, but it does not see every pod.
pub fn policy_names(pod: &Pod) -> BTreeSet<&str> {
    let names = annotation(pod, annotations::POLICIES).unwrap_or_default();
    names
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty())
        .take(MAX_POLICIES_PER_POD)
        .collect()
}

/// Derives a pod's state from its deletion timestamp, phase, containers and IP address.
pub fn state(pod: &Pod) -> PodState {
    if pod.metadata.deletion_timestamp.is_some() || has_terminated(pod) {
        return PodState::TerminatingOrTerminated;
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

/// Returns whether the pod's sidecar may hold leases. This is the case from when the pod has a node
/// or an IP address until all of its containers have terminated, even while it is being deleted.
pub fn may_hold_leases(pod: &Pod) -> bool {
    let spec = pod.spec.as_ref();
    let status = pod.status.as_ref();
    let has_node = spec.is_some_and(|spec| spec.node_name.is_some());
    let has_address = status.is_some_and(|status| status.pod_ip.is_some());
    (has_node || has_address) && has_sidecar(pod) && !has_terminated(pod)
}

/// Returns whether all containers have terminated and will not be restarted.
pub fn has_terminated(pod: &Pod) -> bool {
    let status = pod.status.as_ref();
    let phase = status.and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

/// Returns the time of the application's restart, in RFC 3339 format with whole seconds.
///
/// This is the start time of the oldest running container that may use the sidecar. If none is
/// running, it is the time at which the last one exited. Returns `None` unless at least one of
/// these containers has been restarted or is waiting for a restart.
pub fn restart_time(pod: &Pod) -> Option<String> {
    let containers: Vec<_> = application_containers(pod.status.as_ref()?).collect();
    if !containers.iter().any(|container| was_restarted(container)) {
        return None;
    }

    let states = || {
        containers
            .iter()
            .filter_map(|container| container.state.as_ref())
    };
    let start_times = states().filter_map(|state| state.running.as_ref()?.started_at.as_ref());
    let current_exits = states().filter_map(|state| state.terminated.as_ref());
    let previous_exits = containers
        .iter()
        .filter_map(|container| last_termination(container));
    let exit_times = current_exits
        .chain(previous_exits)
        .filter_map(|exit| exit.finished_at.as_ref());

    let since = start_times.min().or(exit_times.max())?;
    Some(since.0.to_string())
}

/// Returns the statuses of the containers that may use the sidecar, which are all except the
/// sidecar itself and those of service meshes.
fn application_containers(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    let lists = [
        &status.init_container_statuses,
        &status.container_statuses,
        &status.ephemeral_container_statuses,
    ];
    lists.into_iter().flatten().flatten().filter(|container| {
        container.name != SIDECAR_CONTAINER && !is_mesh_container(&container.name)
    })
}

fn was_restarted(container: &ContainerStatus) -> bool {
    last_termination(container).is_some()
}

/// Returns how the container's previous run terminated, if there was one.
fn last_termination(container: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    container.last_state.as_ref()?.terminated.as_ref()
}

/// Returns how long the containers of a deleted pod may keep running.
///
/// Normally the pod object is removed only after its containers have terminated.
/// `kubectl delete --force` removes it earlier, and the kubelet then still gives the containers
/// their grace period.
pub fn max_runtime_after_deletion(pod: &Pod) -> Duration {
    if has_terminated(pod) {
        return Duration::ZERO;
    }

    let seconds = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.termination_grace_period_seconds)
        .and_then(|seconds| u64::try_from(seconds).ok());
    let grace_period = seconds.map_or(DEFAULT_GRACE_PERIOD, Duration::from_secs);
    grace_period.saturating_add(KUBELET_DELAY)
}

/// Returns the pod's namespace, which is never empty for a pod from the API server.
pub fn namespace(pod: &Pod) -> &str {
    pod.metadata.namespace.as_deref().unwrap_or_default()
}

/// Returns the pod's namespace and name, which are never empty for a pod from the API server.
pub fn namespace_and_name(pod: &Pod) -> (&str, &str) {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    (namespace(pod), name)
}

/// Returns the pod's uid, which changes when a pod is recreated with the same name.
pub fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// Removes the fields that the operator does not read, to save memory in large clusters.
pub fn trim(pod: &mut Pod) {
    let needed_annotations = [
        annotations::POLICIES,
        annotations::ADMIN_PORT,
        annotations::POLICY_CHECKSUM,
        annotations::RESTARTED,
    ];
    pod.metadata.labels = None;
    pod.metadata.owner_references = None;
    if let Some(pod_annotations) = &mut pod.metadata.annotations {
        pod_annotations.retain(|name, _| needed_annotations.contains(&name.as_str()));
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
        // `restart_time` needs the container statuses, but only after a restart.
        let is_restarted = application_containers(&status).any(was_restarted);
        let containers = is_restarted.then(|| application_containers(&status).cloned().collect());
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

/// Returns the value of the pod's annotation `name`, if it is set.
pub fn annotation<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    let annotations = pod.metadata.annotations.as_ref()?;
    annotations.get(name).map(String::as_str)
}

#[cfg(test)]
mod tests;
