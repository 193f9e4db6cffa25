//! Warns if the sidecar costs a pod its QoS class `Guaranteed`.
//!
//! A pod has that class if it has CPU and memory limits, and requests that equal them. Those are
//! its pod-level resources if it has any, and otherwise those of each container.

use json_patch::Patch;
use pawl_crds::names::annotations::RESOURCES;
use serde_json::Value;

use super::{
    pod::RawPod,
    pod_resources::{containers_total, millionths},
};

/// The resources that are suggested for a sidecar in a pod of the QoS class `Guaranteed`. The CPU
/// limit is high, because a throttled sidecar renews late.
pub(super) const GUARANTEED_RESOURCES: &str =
    r#"{"requests":{"cpu":"500m","memory":"128Mi"},"limits":{"cpu":"500m","memory":"128Mi"}}"#;

/// Returns a warning if the pod is `Guaranteed` only without `patch`.
pub(super) fn warning(pod: RawPod<'_>, patch: &Patch) -> Option<String> {
    if !is_guaranteed(pod) {
        return None;
    }

    let mut injected = pod.value().clone();
    json_patch::patch(&mut injected, patch).ok()?;
    if is_guaranteed(RawPod::try_new(&injected).ok()?) {
        return None;
    }

    let remedy = if has_pod_level_resources(pod) {
        "set spec.resources.limits and equal requests, with room for the sidecar".to_owned()
    } else {
        format!("set {RESOURCES}, for example to {GUARANTEED_RESOURCES}")
    };
    Some(format!(
        "the sidecar's requests differ from its limits, so the pod's QoS class is Burstable, not \
         Guaranteed; {remedy}"
    ))
}

fn is_guaranteed(pod: RawPod<'_>) -> bool {
    ["cpu", "memory"].into_iter().all(|name| {
        if has_pod_level_resources(pod) {
            return is_guaranteed_at_pod_level(pod, name);
        }

        pod.containers().all(|container| {
            let resources = &container.value["resources"];
            limit(resources, name).is_some() && limit(resources, name) == request(resources, name)
        })
    })
}

/// Applies the defaults of Kubernetes 1.37, which is the first to derive a pod's missing limit: if
/// every container has one, that is their total, but at least the pod's request.
fn is_guaranteed_at_pod_level(pod: RawPod<'_>, name: &str) -> bool {
    let pod_level = &pod.spec()["resources"];
    let pod_request = millionths(&pod_level["requests"][name])
        .or_else(|| containers_total(pod, |it| request(it, name)));

    if let Some(pod_limit) = limit(pod_level, name) {
        return pod_request.is_none_or(|it| it == pod_limit);
    }

    let mut containers = pod.containers();
    containers.all(|container| limit(&container.value["resources"], name).is_some())
        && containers_total(pod, |it| limit(it, name)) <= pod_request
}

fn has_pod_level_resources(pod: RawPod<'_>) -> bool {
    ["requests", "limits"].into_iter().any(|section| {
        let amounts = pod.spec()["resources"][section].as_object();
        amounts.is_some_and(|amounts| !amounts.is_empty())
    })
}

fn limit(resources: &Value, name: &str) -> Option<u128> {
    millionths(&resources["limits"][name])
}

/// Returns a container's request, which defaults to its limit.
fn request(resources: &Value, name: &str) -> Option<u128> {
    millionths(&resources["requests"][name]).or_else(|| limit(resources, name))
}
