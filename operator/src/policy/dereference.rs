//! Collects the objects that belong to a policy from the watch caches, without calls to the API server.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::{ResourceExt as _, runtime::reflector::ObjectRef};

use super::{
    ObservedPolicy,
    context::Context,
    handover::Holders,
    pod::{self, PodState},
    render,
    report::PolicyReport,
};

/// A pod that names the policy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BoundPod {
    /// The pod's name.
    pub name: String,
    /// The pod's state; never [`PodState::Ended`].
    pub state: PodState,
    /// The sidecar's last report on the policy.
    pub report: Option<PolicyReport>,
}

impl Context {
    /// A ConfigMap that the operator has created.
    pub(super) fn config_map(&self, namespace: &str, name: &str) -> Option<Arc<ConfigMap>> {
        self.config_maps
            .get(&ObjectRef::new(name).within(namespace))
    }

    /// The pods that name a policy, sorted by name.
    pub(super) fn pods_of(&self, namespace: &str, policy: &str) -> Vec<Arc<Pod>> {
        let is_bound =
            |pod: &Pod| pod::name(pod).0 == namespace && pod::policies(pod).contains(policy);
        let mut pods = self.pods.state_filter(is_bound);
        pods.sort_by(|one, other| one.metadata.name.cmp(&other.metadata.name));
        pods
    }

    /// The pods that mount a ConfigMap.
    pub(super) fn pods_that_mount(&self, map: &ConfigMap) -> Vec<Arc<Pod>> {
        let namespace = map.metadata.namespace.as_deref().unwrap_or_default();
        render::policy_of(map).map_or_else(Vec::new, |policy| self.pods_of(namespace, policy))
    }

    /// The pods that count in the status of a policy, and whether this leader still has to ask one that its predecessor
    /// has asked.
    pub(super) fn bound_pods(&self, policy: &ObservedPolicy) -> (Vec<BoundPod>, bool) {
        let sidecars = self.sidecars.lock();
        let (mut pods, mut lacks_reports) = (Vec::new(), false);
        for pod in self.pods_of(policy.namespace(), policy.name()) {
            let state = pod::state(&pod);
            if let Some(sidecar) = sidecars.get(&pod).filter(|_| state != PodState::Ended) {
                lacks_reports |= sidecar.is_inherited;
                let (name, report) = (pod.name_any(), sidecar.report_on(policy.name()).cloned());
                pods.push(BoundPod {
                    name,
                    state,
                    report,
                });
            }
        }
        (pods, lacks_reports)
    }

    /// The pods that may hold leases of a policy.
    pub(super) fn holders(&self, namespace: &str, policy: &str) -> Holders {
        let pods = self.pods_of(namespace, policy);
        let sidecars = self.sidecars.lock();
        let mut holders = Holders {
            quiet: sidecars.quiet(namespace, policy, self.clock.now()),
            ..Holders::default()
        };
        for pod in pods.iter().filter(|pod| pod::may_lock(pod)) {
            match sidecars.get(pod) {
                Some(sidecar) if sidecar.report_on(policy).is_some() => {
                    holders.using.push(pod.name_any());
                }
                Some(sidecar) if sidecar.is_in_sync() => {}
                // A sidecar that is behind may have read the policy after it was asked.
                _ => holders.unresponsive.push(pod.name_any()),
            }
        }
        holders
    }
}
