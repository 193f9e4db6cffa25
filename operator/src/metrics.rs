//! The operator's metrics, which are documented in [`docs/metrics.md`].
//!
//! [`docs/metrics.md`]: https://github.com/pawl-dev/pawl/blob/main/docs/metrics.md

use std::time::Duration;

use pawl_kit::metrics::{LATENCY_BUCKETS, register};
use prometheus::{HistogramOpts, HistogramVec, IntGauge, Opts, Registry};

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
