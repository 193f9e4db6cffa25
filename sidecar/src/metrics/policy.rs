//! The metrics of one policy on one backend.

use std::{cell::Cell, time::Duration};

use pawl_lock::{LossReason, backend::ErrorCategory};

use super::{Histogram, IntCounter, IntGauge, Metrics};

/// The kind of a backend call, which is the value of the `operation` label.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackendOperation {
    /// Tries to acquire a hold.
    Acquire,
    /// Extends a hold.
    Renew,
    /// Releases a hold.
    Release,
    /// Removes whatever an attempt may have left behind.
    Abandon,
    /// Reads the holders and waiters of a key.
    Inspect,
    /// Compares a fencing token with the key's fence.
    Fence,
    /// Reads or changes a key's mark.
    Mark,
    /// Checks the backend's health.
    Check,
}

impl BackendOperation {
    /// All operations, ordered so that `operation as usize` is an operation's index.
    pub const ALL: [Self; 8] = [
        Self::Acquire,
        Self::Renew,
        Self::Release,
        Self::Abandon,
        Self::Inspect,
        Self::Fence,
        Self::Mark,
        Self::Check,
    ];

    /// Returns the value of the `operation` label.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Acquire => "acquire",
            Self::Renew => "renew",
            Self::Release => "release",
            Self::Abandon => "abandon",
            Self::Inspect => "inspect",
            Self::Fence => "fence",
            Self::Mark => "mark",
            Self::Check => "check",
        }
    }
}

/// The values of the `result` label for acquires.
const ACQUIRE_RESULTS: [&str; 9] = [
    "granted",
    "held",
    "done",
    "limit",
    "invalid",
    "backend",
    "draining",
    "cancelled",
    "unknown_policy",
];
/// The values of the `result` label for renewals.
const RENEW_RESULTS: [&str; 3] = ["extended", "not_owner", "error"];

/// The metrics of one policy on one backend. Its series are removed by [`PolicyMetrics::close`].
#[derive(Debug)]
pub struct PolicyMetrics {
    metrics: Metrics,
    policy: String,
    backend: &'static str,
    acquires_granted: IntCounter,
    acquire_seconds: Histogram,
    hold_seconds: Histogram,
    request_seconds: [Histogram; BackendOperation::ALL.len()],
    renewals_extended: IntCounter,
    fence_rejections: IntCounter,
    /// Once set, no series is looked up by its labels, because that would create it again.
    is_closed: Cell<bool>,
    /// The number of active leases. A multi-key lease counts once for each key.
    pub held: IntGauge,
    /// The number of callers that are waiting for a lease.
    pub waiters: IntGauge,
}

impl PolicyMetrics {
    pub(super) fn new(metrics: &Metrics, policy: &str, backend: &'static str) -> Self {
        let labels = [policy, backend];

        // Initialize the series to 0, because rate() misses the increment that creates a series.
        for reason in LossReason::ALL {
            metrics
                .lost
                .with_label_values(&[policy, backend, reason.as_str()]);
        }
        for result in ACQUIRE_RESULTS {
            metrics
                .acquires
                .with_label_values(&[policy, backend, result]);
        }
        for result in RENEW_RESULTS {
            metrics
                .renewals
                .with_label_values(&[policy, backend, result]);
        }

        Self {
            acquires_granted: metrics
                .acquires
                .with_label_values(&[policy, backend, "granted"]),
            acquire_seconds: metrics.acquire_seconds.with_label_values(&labels),
            hold_seconds: metrics.hold_seconds.with_label_values(&labels),
            request_seconds: BackendOperation::ALL.map(|operation| {
                metrics
                    .request_seconds
                    .with_label_values(&[policy, backend, operation.as_str()])
            }),
            renewals_extended: metrics
                .renewals
                .with_label_values(&[policy, backend, "extended"]),
            fence_rejections: metrics.fence_rejections.with_label_values(&labels),
            held: metrics.held.with_label_values(&labels),
            waiters: metrics.waiters.with_label_values(&labels),
            metrics: metrics.clone(),
            is_closed: Cell::new(false),
            policy: policy.to_owned(),
            backend,
        }
    }

    /// Counts a grant, and records how long its caller waited.
    pub fn record_grant(&self, waited: Duration) {
        self.acquires_granted.inc();
        self.acquire_seconds.observe(waited.as_secs_f64());
    }

    /// Counts an acquire that finished without a grant.
    pub fn record_refusal(&self, result: &'static str) {
        if self.is_closed.get() {
            return;
        }

        self.metrics
            .acquires
            .with_label_values(&[&self.policy, self.backend, result])
            .inc();
    }

    /// Records how long a lease was held and, if it was lost, counts the loss.
    pub fn record_lease_end(&self, held_for: Duration, lost: Option<LossReason>) {
        self.hold_seconds.observe(held_for.as_secs_f64());
        if let Some(reason) = lost
            && !self.is_closed.get()
        {
            self.metrics
                .lost
                .with_label_values(&[&self.policy, self.backend, reason.as_str()])
                .inc();
        }
    }

    /// Records the duration of a backend call and, if it failed, counts the error.
    pub fn record_backend_call(
        &self,
        operation: BackendOperation,
        elapsed: Duration,
        error: Option<ErrorCategory>,
    ) {
        self.request_seconds[operation as usize].observe(elapsed.as_secs_f64());
        if let Some(category) = error
            && !self.is_closed.get()
        {
            let labels = [
                &self.policy,
                self.backend,
                operation.as_str(),
                category.as_str(),
            ];
            self.metrics.errors.with_label_values(&labels).inc();
        }
    }

    /// Counts a renewal of a hold by its result.
    pub fn record_renewal(&self, result: &'static str) {
        if result == "extended" {
            self.renewals_extended.inc();
        } else if !self.is_closed.get() {
            self.metrics
                .renewals
                .with_label_values(&[&self.policy, self.backend, result])
                .inc();
        }
    }

    /// Counts a fence request that presented a stale token.
    pub fn record_stale_token(&self) {
        self.fence_rejections.inc();
    }

    /// Removes the policy's series. Anything that is recorded afterwards is not exported.
    pub fn close(&self) {
        self.is_closed.set(true);

        let metrics = &self.metrics;
        let policy_labels = [self.policy.as_str(), self.backend];
        let labels_with = |last: &'static str| [self.policy.as_str(), self.backend, last];

        // Removal fails only if the series does not exist.
        for vec in [&metrics.acquire_seconds, &metrics.hold_seconds] {
            let _ = vec.remove_label_values(&policy_labels);
        }
        for vec in [&metrics.held, &metrics.waiters] {
            let _ = vec.remove_label_values(&policy_labels);
        }
        let _ = metrics.fence_rejections.remove_label_values(&policy_labels);

        for result in ACQUIRE_RESULTS {
            let _ = metrics.acquires.remove_label_values(&labels_with(result));
        }
        for result in RENEW_RESULTS {
            let _ = metrics.renewals.remove_label_values(&labels_with(result));
        }
        for reason in LossReason::ALL {
            let _ = metrics
                .lost
                .remove_label_values(&labels_with(reason.as_str()));
        }

        for operation in BackendOperation::ALL {
            let operation = operation.as_str();
            let _ = metrics
                .request_seconds
                .remove_label_values(&labels_with(operation));
            for category in ErrorCategory::ALL {
                let labels = [
                    self.policy.as_str(),
                    self.backend,
                    operation,
                    category.as_str(),
                ];
                let _ = metrics.errors.remove_label_values(&labels);
            }
        }
    }
}
