//! The leader's periodic work, which is not triggered by a change to any object.

use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::runtime::reflector::ObjectRef;
use prometheus::IntGauge;

use super::{
    apply::ExpectedPolicy,
    context::ReconcileContext,
    pod::{self, PodState},
    record::{self, LocationRecord},
};

const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// One controller's contribution to a gauge that the controllers of all watched namespaces share.
/// The amount is subtracted again on drop.
struct GaugeShare<'a>(&'a IntGauge, i64);

impl Drop for GaugeShare<'_> {
    fn drop(&mut self) {
        self.0.sub(self.1);
    }
}

/// Periodically counts the pods without a sidecar, and cleans up the backoffs and records of
/// deleted policies. Never returns.
pub(super) async fn sweep(context: &ReconcileContext) {
    let lacks_sidecar =
        |pod: &Pod| pod::state(pod) == PodState::NoSidecar && !pod::policy_names(pod).is_empty();
    let gauge = &context.metrics.pods_without_sidecar;

    loop {
        let count = context.pods.state_filter(lacks_sidecar).len();
        let share = GaugeShare(gauge, count.try_into().unwrap_or_default());
        gauge.add(share.1);

        let exists = |policy: &_, _: &mut _| context.policies.get(policy).is_some();
        context.backoffs.lock().retain(exists);
        for map in context.config_maps.state() {
            remove_record_if_unused(&map, context).await;
        }

        tokio::time::sleep(SWEEP_INTERVAL).await;
    }
}

/// Deletes `map` if it is the record of a deleted policy and no lease of that policy can still
/// exist.
async fn remove_record_if_unused(map: &ConfigMap, context: &ReconcileContext) {
    let (Some(name), Some(namespace)) = (record::policy_name(map), &map.metadata.namespace) else {
        return;
    };

    let policy = ObjectRef::new(name).within(namespace);
    // A record is empty if the operator exited right after creating it.
    let max_ttl = || LocationRecord::from_config_map(map).map(|record| record.max_ttl);
    let wait = || {
        context
            .possible_holders(namespace, name)
            .required_wait(max_ttl().unwrap_or_default())
    };
    if context.policies.get(&policy).is_some() || wait().is_some() {
        return;
    }

    let expected = ExpectedPolicy {
        namespace,
        name,
        cached: None,
    };
    if let Err(error) = context.writer.delete_config_map(expected, map).await
        && !error.is_stale()
    {
        tracing::warn!(namespace, policy = name, %error, "failed to remove the record of a deleted policy");
    }
}
