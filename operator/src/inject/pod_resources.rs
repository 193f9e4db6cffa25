//! Fits the sidecar into a pod that has pod-level resources (`spec.resources`).
//!
//! The API server refuses a pod whose containers request more than the pod, or whose requests
//! exceed its limits. It defaults a missing request of the pod to that of its containers, or to its
//! limit if they have none. It does so before the webhooks up to 1.36, and after them from 1.37 on.

use pawl_crds::{Quantity, SidecarResources};
use serde::Deserialize as _;
use serde_json::{Map, Value, json};

use super::{
    pod::{INIT_CONTAINERS, RawPod},
    resources::{RESOURCE_KINDS, amounts_mut, from_amounts},
};

/// What must change in a pod so that it has room for the sidecar.
#[derive(Default)]
pub(super) struct PodRoom {
    /// The new value of `spec.resources.requests`, if it changes.
    pub(super) requests: Option<Map<String, Value>>,
    pub(super) warnings: Vec<String>,
}

/// Raises the pod's requests until they cover the sidecar's. The pod's limits stay, so the
/// sidecar's amounts are lowered where they exceed those.
pub(super) fn make_room(pod: RawPod<'_>, sidecar: &mut SidecarResources) -> PodRoom {
    let pod_level = &pod.spec()["resources"];
    let mut room = PodRoom::default();
    let mut requests = sidecar.requests.take().unwrap_or_default();
    let mut limits = sidecar.limits.take().unwrap_or_default();

    let amounts = amounts_mut(&mut requests)
        .into_iter()
        .zip(amounts_mut(&mut limits));
    for ((request, limit), (name, _)) in amounts.zip(RESOURCE_KINDS) {
        // A container's missing request defaults to its limit.
        let Some(wanted) = request.as_ref().or(limit.as_ref()) else {
            continue;
        };
        let mut granted = wanted.as_millionths();
        let used = containers_total(pod, |it| millionths(&it["requests"][name]));

        let pod_limit = millionths(&pod_level["limits"][name]);
        if let Some(pod_limit) = pod_limit {
            let left = pod_limit.saturating_sub(used.unwrap_or_default());
            if left < granted {
                granted = left;
                *request = Some(Quantity::from_millionths(left));
                room.warnings.push(format!(
                    "spec.resources.limits.{name}: leaves the sidecar less than it requests, which \
                     can cost leases; raise it"
                ));
            }
            if limit
                .as_ref()
                .is_some_and(|it| it.as_millionths() > pod_limit)
            {
                *limit = Some(Quantity::from_millionths(pod_limit));
            }
        }

        let needed = used.unwrap_or_default().saturating_add(granted);
        let new_request = match millionths(&pod_level["requests"][name]) {
            Some(pod_request) => (pod_request < needed).then_some(needed),
            // The default would otherwise be the sidecar's request instead of the pod's limit.
            None => pod_limit.filter(|_| used.is_none()),
        };
        if let Some(amount) = new_request {
            let existing = || {
                pod_level["requests"]
                    .as_object()
                    .cloned()
                    .unwrap_or_default()
            };
            let pod_requests = room.requests.get_or_insert_with(existing);
            pod_requests.insert(name.to_owned(), json!(Quantity::from_millionths(amount)));
        }
    }

    *sidecar = from_amounts(requests, limits);
    room
}

/// Returns the most that the pod's containers have at one time of the amount that `select` reads
/// from their `resources`, or `None` if none of them has it.
pub(super) fn containers_total(
    pod: RawPod<'_>,
    select: impl Fn(&Value) -> Option<u128>,
) -> Option<u128> {
    let mut running = 0_u128;
    let mut peak = None;
    for container in pod.containers() {
        let Some(amount) = select(&container.value["resources"]) else {
            continue;
        };
        let total = running.saturating_add(amount);
        peak = peak.max(Some(total));

        // An ordinary init container ends before the next container starts.
        if container.list != INIT_CONTAINERS || container.value["restartPolicy"] == "Always" {
            running = total;
        }
    }
    peak
}

pub(super) fn millionths(amount: &Value) -> Option<u128> {
    Some(Quantity::deserialize(amount).ok()?.as_millionths())
}
