//! The leader's periodic work, which is not triggered by a change to any object.

use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::runtime::reflector::ObjectRef;
use prometheus::IntGauge;

use super::{
    apply::ExpectedPolicy,
    context::ReconcileContext,
    pod::{self, ObservedPod, PodState},
    record::{self, LocationRecord},
    render,
};

const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// One controller's contribution to a gauge that the controllers of all watched namespaces share.
/// The amount counts towards the gauge until this value is dropped.
struct GaugeContribution<'a> {
    gauge: &'a IntGauge,
    amount: i64,
}

impl<'a> GaugeContribution<'a> {
    fn new(gauge: &'a IntGauge, amount: i64) -> Self {
        gauge.add(amount);
        Self { gauge, amount }
    }
}

impl Drop for GaugeContribution<'_> {
    fn drop(&mut self) {
        self.gauge.sub(self.amount);
    }
}

/// Periodically counts the pods without a sidecar, and cleans up what deleted policies leave
/// behind: their retry backoffs and their location records (see [`record`]). Never returns.
pub(super) async fn sweep(context: &ReconcileContext) {
    let lacks_sidecar = |pod: &ObservedPod| {
        pod::state(pod) == PodState::NoSidecar && !pod::policy_names(pod).is_empty()
    };
    let gauge = &context.metrics.pods_without_sidecar;

    loop {
        let count = context.pods.state_filter(lacks_sidecar).len();
        // Dropped after the sleep, just before the next count replaces it.
        let _contribution = GaugeContribution::new(gauge, count.try_into().unwrap_or_default());

        let policy_exists = |policy: &_, _: &mut _| context.policies.get(policy).is_some();
        context.backoffs.lock().retain(policy_exists);
        let has_record = |namespace: &str, policy: &str| {
            let name = record::config_map_name(policy);
            context.config_map(namespace, &name).is_some()
        };
        context.unwatched.lock().retain(has_record);
        for map in context.config_maps.state() {
            remove_record_if_unused(&map, context).await;
        }

        tokio::time::sleep(SWEEP_INTERVAL).await;
    }
}

/// Deletes `map` if it is the location record of a deleted policy and no lease of that policy can
/// still exist.
async fn remove_record_if_unused(map: &ConfigMap, context: &ReconcileContext) {
    let (Some(name), Some(namespace)) = (record::policy_name(map), &map.metadata.namespace) else {
        return;
    };

    let policy = ObjectRef::new(name).within(namespace);
    if context.policies.get(&policy).is_some() {
        return;
    }

    // Until the garbage collector has deleted this ConfigMap, a new pod can mount it.
    if context
        .config_map(namespace, &render::config_map_name(name))
        .is_some()
    {
        return;
    }

    // An unreadable record does not tell how long its leases last.
    let Ok(record) = LocationRecord::from_config_map(map) else {
        return;
    };

    // If the ConfigMap is empty, the policy was never delivered, and so has no leases.
    let max_ttl = record.map_or_default(|record| record.max_ttl);
    // The record is rewritten whenever the policy is created again.
    let deletion = map.metadata.resource_version.as_deref().unwrap_or_default();
    // Nothing confirms a deletion, so even a sidecar that lists no policy may yet read this one.
    let leases_may_exist = || {
        let Some(unwatched) = context.unwatched.lock().get(namespace, name, deletion) else {
            return true;
        };
        let pods = context.pods_referencing(namespace, name);
        let last_exit = context.sidecars.lock().last_exit(namespace, name);
        let last_exit = last_exit.max(unwatched.last_exit);
        pods.iter().any(|pod| pod::may_hold_leases(pod))
            || !unwatched.pods.is_empty()
            || context.clock.now() < last_exit.saturating_add(max_ttl.as_std())
    };

    let removal = async {
        context
            .refresh_unwatched_pods(namespace, name, deletion)
            .await?;
        if leases_may_exist() {
            return Ok(());
        }

        let writer = &context.writer;
        writer
            .check_holders_are_cached(namespace, name, &context.pods)
            .await?;
        // The cache may have caught up during that call.
        if leases_may_exist() {
            return Ok(());
        }
        writer
            .delete_config_map(ExpectedPolicy::deleted(namespace, name), map)
            .await
    };
    if let Err(error) = removal.await
        && !error.is_stale()
    {
        tracing::warn!(namespace, policy = name, %error, "failed to remove the location record of a deleted policy");
    }
}
