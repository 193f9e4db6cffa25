//! The sidecar's metrics.
//!
//! Label cardinality is bounded: `policy` by the number of policies, and the other labels by fixed
//! lists. Keys, owners and leases are never used as labels. A policy's series are created when its
//! backend is opened and removed when it is closed, so editing policies does not accumulate series.
//! A moving policy soon has no backend, and so counts its refusals in a series of its own.
//!
//! `docs/metrics.md` explains each metric.

use prometheus::{
    Gauge, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    IntGaugeVec, Opts, Registry,
};

mod policy;

pub use policy::{BackendOperation, PolicyMetrics};

/// Ranges from 50 µs (a retained hold) to 60 s (a long wait).
const ACQUIRE_BUCKETS: &[f64] = &[
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5,
    1.0, 2.5, 5.0, 10.0, 30.0, 60.0,
];
/// Ranges from a millisecond (a short transaction) to a day (an elected leader).
const HOLD_BUCKETS: &[f64] = &[
    0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 10.0, 30.0, 60.0, 300.0, 900.0, 3600.0, 86400.0,
];
/// Ranges from 50 µs (the memory backend) to 10 s (a hung server).
const REQUEST_BUCKETS: &[f64] = &[
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5,
    1.0, 2.5, 5.0, 10.0,
];

/// All of the sidecar's metrics. Clones share the same series.
#[derive(Clone, Debug)]
pub struct Metrics {
    acquire_seconds: HistogramVec,
    hold_seconds: HistogramVec,
    acquires: IntCounterVec,
    held: IntGaugeVec,
    waiters: IntGaugeVec,
    slow_waiters: IntGaugeVec,
    oldest_lease_seconds: GaugeVec,
    oldest_waiter_seconds: GaugeVec,
    renewals: IntCounterVec,
    lost: IntCounterVec,
    request_seconds: HistogramVec,
    errors: IntCounterVec,
    recovering: IntGaugeVec,
    findings: IntGaugeVec,
    generation: IntGaugeVec,
    reloads: IntCounterVec,
    refused_files: IntGauge,
}

impl Metrics {
    /// Creates the metrics and adds them to `registry`.
    ///
    /// # Errors
    /// Fails if one of the metrics is already registered.
    #[expect(clippy::too_many_lines, reason = "a table")]
    pub fn register(registry: &Registry) -> prometheus::Result<Self> {
        let policy_labels = &["policy", "backend"];
        Ok(Self {
            acquire_seconds: histogram_vec(
                registry,
                "pawl_lock_acquire_seconds",
                "Time taken to acquire a lease, in seconds",
                ACQUIRE_BUCKETS,
                policy_labels,
            )?,
            hold_seconds: histogram_vec(
                registry,
                "pawl_lock_hold_seconds",
                "Time that a lease was held until it was released or lost, in seconds",
                HOLD_BUCKETS,
                policy_labels,
            )?,
            acquires: counter_vec(
                registry,
                "pawl_lock_acquires_total",
                "Total number of acquire requests, by result",
                &["policy", "backend", "result"],
            )?,
            held: gauge_vec(
                registry,
                "pawl_locks_held",
                "Number of locks held through this sidecar, counting each key of a lease",
                policy_labels,
            )?,
            waiters: gauge_vec(
                registry,
                "pawl_lock_waiters",
                "Number of callers waiting for a lock in this sidecar",
                policy_labels,
            )?,
            slow_waiters: gauge_vec(
                registry,
                "pawl_lock_slow_waiters",
                "Number of waiters in this sidecar that have used more than half of their wait \
                 time",
                policy_labels,
            )?,
            oldest_lease_seconds: float_gauge_vec(
                registry,
                "pawl_oldest_lease_age_seconds",
                "Age of the oldest lease in this sidecar, in seconds; 0 if there is none",
                policy_labels,
            )?,
            oldest_waiter_seconds: float_gauge_vec(
                registry,
                "pawl_oldest_waiter_age_seconds",
                "Age of the oldest waiter in this sidecar, in seconds; 0 if there is none",
                policy_labels,
            )?,
            renewals: counter_vec(
                registry,
                "pawl_lease_renewals_total",
                "Total number of lock renewals, by result",
                &["policy", "backend", "result"],
            )?,
            lost: counter_vec(
                registry,
                "pawl_leases_lost_total",
                "Total number of lost leases, by reason",
                &["policy", "backend", "reason"],
            )?,
            request_seconds: histogram_vec(
                registry,
                "pawl_backend_request_seconds",
                "Duration of backend requests in seconds, including failed requests",
                REQUEST_BUCKETS,
                &["policy", "backend", "operation"],
            )?,
            errors: counter_vec(
                registry,
                "pawl_backend_errors_total",
                "Total number of failed backend requests, by reason",
                &["policy", "backend", "operation", "reason"],
            )?,
            recovering: gauge_vec(
                registry,
                "pawl_backend_recovering",
                "1 while grants are paused because the backend may have lost locks, otherwise 0",
                policy_labels,
            )?,
            findings: gauge_vec(
                registry,
                "pawl_backend_finding",
                "1 for each reason that the last health check of the backend has found",
                &["policy", "backend", "reason", "fatal"],
            )?,
            generation: gauge_vec(
                registry,
                "pawl_policy_generation",
                "The metadata.generation of the active policy; 0 if its file has none",
                &["policy"],
            )?,
            reloads: register_reloads(registry)?,
            refused_files: gauge_vec(
                registry,
                "pawl_policy_files_refused",
                "Number of policy files whose current content is not served, except for moves",
                &[],
            )?
            .with_label_values::<&str>(&[]),
        })
    }

    /// Creates the series of one policy on one backend. The series on the hot path are looked up
    /// here once, rather than at each use.
    pub fn for_policy(&self, policy: &str, backend: &'static str) -> PolicyMetrics {
        PolicyMetrics::new(self, policy, backend)
    }

    /// Counts a load of a policy file. `result` is `ok` or `error`.
    pub fn record_reload(&self, result: &str) {
        self.reloads.with_label_values(&[result]).inc();
    }

    /// Sets the number of policy files that are refused.
    pub fn set_refused_files(&self, count: usize) {
        self.refused_files
            .set(i64::try_from(count).unwrap_or(i64::MAX));
    }

    /// Returns the counter of the acquires that a moving policy has refused. The first call creates
    /// its series.
    pub fn moving_refusals(&self, policy: &str) -> IntCounter {
        self.acquires.with_label_values(&moving_labels(policy))
    }

    /// Removes that series, because the move is over.
    pub fn remove_moving_refusals(&self, policy: &str) {
        // This fails only if the series does not exist.
        let _ = self.acquires.remove_label_values(&moving_labels(policy));
    }

    /// Sets the generation of a policy that is being served.
    pub fn set_generation(&self, policy: &str, generation: i64) {
        self.generation.with_label_values(&[policy]).set(generation);
    }

    /// Removes the generation of a policy that is no longer served.
    pub fn remove_generation(&self, policy: &str) {
        // This fails only if the generation was never set.
        let _ = self.generation.remove_label_values(&[policy]);
    }
}

const fn moving_labels(policy: &str) -> [&str; 3] {
    [policy, "none", "moving"]
}

fn register_reloads(registry: &Registry) -> prometheus::Result<IntCounterVec> {
    let reloads = counter_vec(
        registry,
        "pawl_policy_reloads_total",
        "Total number of loads of new or changed policy files, by result",
        &["result"],
    )?;

    // Initialize the series to 0, because rate() misses the increment that creates a series.
    for result in ["ok", "error"] {
        reloads.with_label_values(&[result]);
    }
    Ok(reloads)
}

fn histogram_vec(
    registry: &Registry,
    name: &str,
    help: &str,
    buckets: &[f64],
    labels: &[&str],
) -> prometheus::Result<HistogramVec> {
    let opts = HistogramOpts::new(name, help).buckets(buckets.to_vec());
    let metric = HistogramVec::new(opts, labels)?;
    registry.register(Box::new(metric.clone()))?;
    Ok(metric)
}

fn counter_vec(
    registry: &Registry,
    name: &str,
    help: &str,
    labels: &[&str],
) -> prometheus::Result<IntCounterVec> {
    let metric = IntCounterVec::new(Opts::new(name, help), labels)?;
    registry.register(Box::new(metric.clone()))?;
    Ok(metric)
}

fn gauge_vec(
    registry: &Registry,
    name: &str,
    help: &str,
    labels: &[&str],
) -> prometheus::Result<IntGaugeVec> {
    let metric = IntGaugeVec::new(Opts::new(name, help), labels)?;
    registry.register(Box::new(metric.clone()))?;
    Ok(metric)
}

fn float_gauge_vec(
    registry: &Registry,
    name: &str,
    help: &str,
    labels: &[&str],
) -> prometheus::Result<GaugeVec> {
    let metric = GaugeVec::new(Opts::new(name, help), labels)?;
    registry.register(Box::new(metric.clone()))?;
    Ok(metric)
}
