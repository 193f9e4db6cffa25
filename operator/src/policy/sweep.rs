//! The leader's periodic work, which is not triggered by a change to any object.

use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::runtime::reflector::ObjectRef;
use prometheus::IntGauge;

use super::{
    apply::Basis,
    context::Context,
    pod::{self, PodState},
    record::{self, Record},
};

const INTERVAL: Duration = Duration::from_secs(10);

/// One controller's contribution to a gauge that the controllers of all watched namespaces share.
/// The amount is subtracted again on drop.
struct Share<'a>(&'a IntGauge, i64);

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.0.sub(self.1);
    }
}

/// Periodically counts the pods without a sidecar, and cleans up the backoffs and records of
/// deleted policies. Never returns.
pub(super) async fn sweep(context: &Context) {
    let lacks_sidecar =
        |pod: &Pod| pod::state(pod) == PodState::NoSidecar && !pod::policies(pod).is_empty();
    let gauge = &context.metrics.pods_without_sidecar;

    loop {
        let count = context.pods.state_filter(lacks_sidecar).len();
        let share = Share(gauge, count.try_into().unwrap_or_default());
        gauge.add(share.1);

        let exists = |policy: &_, _: &mut _| context.policies.get(policy).is_some();
        context.backoffs.lock().retain(exists);
        for map in context.config_maps.state() {
            remove_if_unused(&map, context).await;
        }

        tokio::time::sleep(INTERVAL).await;
    }
}

/// Deletes `map` if it is the record of a deleted policy and no lease of that policy can still
/// exist.
async fn remove_if_unused(map: &ConfigMap, context: &Context) {
    let (Some(name), Some(namespace)) = (record::policy_of(map), &map.metadata.namespace) else {
        return;
    };

    let policy = ObjectRef::new(name).within(namespace);
    // A record is empty if the operator exited right after creating it.
    let max_ttl = || Record::read(map).map(|record| record.max_ttl);
    let wait = || {
        context
            .holders(namespace, name)
            .wait(max_ttl().unwrap_or_default())
    };
    if context.policies.get(&policy).is_some() || wait().is_some() {
        return;
    }

    let expected = Basis {
        namespace,
        name,
        cached: None,
    };
    if let Err(error) = context.writer.remove(expected, map).await
        && !error.is_stale()
    {
        tracing::warn!(namespace, policy = name, %error, "failed to remove the record of a deleted policy");
    }
}
