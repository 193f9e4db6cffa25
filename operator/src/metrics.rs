//! The operator's metrics, which are documented in [`docs/metrics.md`].
//!
//! [`docs/metrics.md`]: https://github.com/pawl-dev/pawl/blob/main/docs/metrics.md

use std::time::Duration;

use kube::runtime::reflector::Store;
use pawl_kit::{
    clock::Clock,
    metrics::{LATENCY_BUCKETS, register},
};
use prometheus::{
    GaugeVec, HistogramOpts, HistogramVec, IntGauge, Opts, Registry,
    core::{Collector, Desc},
    proto::MetricFamily,
};

use crate::policy::{ObservedPolicy, status};

/// Metrics about leadership and the work that the leader does.
#[derive(Clone, Debug)]
pub struct LeaderMetrics {
    reconcile_duration: HistogramVec,
    /// 1 while this replica is the leader, and 0 otherwise.
    pub leader: IntGauge,
    /// The number of labelled pods that reference a policy but have no sidecar. It is 0 on
    /// followers.
    pub pods_without_sidecar: IntGauge,
}

impl LeaderMetrics {
    /// Creates the metrics and registers them with `registry`.
    ///
    /// # Errors
    /// Fails if a metric with the same name is already registered, which indicates a bug.
    pub fn register(registry: &Registry) -> prometheus::Result<Self> {
        let reconcile = HistogramOpts::new(
            "pawl_operator_reconcile_seconds",
            "Duration of policy reconciliations, in seconds.",
        )
        .buckets(LATENCY_BUCKETS.to_vec());

        let gauge = |name: &str, help: &str| IntGauge::with_opts(Opts::new(name, help));
        let leader = gauge(
            "pawl_operator_leader",
            "1 if this replica is the leader, which writes ConfigMaps and status; 0 otherwise.",
        )?;
        let without_sidecar = gauge(
            "pawl_operator_pods_without_sidecar",
            "Number of pods with the pawl.dev/inject label that reference a policy but have no \
             sidecar; 0 on replicas that are not the leader.",
        )?;

        Ok(Self {
            reconcile_duration: register(registry, HistogramVec::new(reconcile, &["result"])?)?,
            leader: register(registry, leader)?,
            pods_without_sidecar: register(registry, without_sidecar)?,
        })
    }

    /// Records the duration of one reconcile. `result` is `ok` or an error category. It must come
    /// from a small set of values, because each value creates a time series.
    pub fn record_reconcile(&self, result: &'static str, elapsed: Duration) {
        self.reconcile_duration
            .with_label_values(&[result])
            .observe(elapsed.as_secs_f64());
    }
}

/// Exports for how long each move has waited for a pod.
///
/// Each scrape computes that from the stored statuses. So all replicas report the same, a restart
/// changes nothing, and a series ends with its move or its policy.
pub(crate) struct MoveMetrics {
    /// Has series only during a scrape. The operator's single thread runs one of them at a time.
    pod_wait: GaugeVec,
    policies: Vec<Store<ObservedPolicy>>,
    clock: Clock,
}

impl MoveMetrics {
    /// Registers the metric for the policies in these caches.
    pub(crate) fn register(
        registry: &Registry,
        policies: Vec<Store<ObservedPolicy>>,
        clock: Clock,
    ) -> prometheus::Result<()> {
        let options = Opts::new(
            "pawl_operator_move_wait_seconds",
            "Time that the move of a policy has waited for a pod, in seconds; 0 while it only \
             waits for leases to expire.",
        );
        // Prometheus sets the label `namespace` to that of the operator's pod.
        let pod_wait = GaugeVec::new(options, &["policy_namespace", "policy"])?;

        registry.register(Box::new(Self {
            pod_wait,
            policies,
            clock,
        }))
    }
}

impl Collector for MoveMetrics {
    fn desc(&self) -> Vec<&Desc> {
        self.pod_wait.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let now = self.clock.wall();
        for policy in self.policies.iter().flat_map(Store::state) {
            // The status of a policy that is being deleted is no longer updated.
            if policy.metadata.deletion_timestamp.is_none()
                && let Some(wait) = status::pod_wait(&policy.status(), now)
            {
                self.pod_wait
                    .with_label_values(&[policy.namespace(), policy.name()])
                    .set(wait.as_secs_f64());
            }
        }

        let families = self.pod_wait.collect();
        self.pod_wait.reset();
        families
    }
}
