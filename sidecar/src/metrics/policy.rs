//! The metrics of one policy on one backend.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::BTreeSet,
    time::Duration,
};

use pawl_lock::{LossReason, backend::ErrorCategory};

use super::{Gauge, Histogram, HistogramVec, IntCounter, IntGauge, Metrics};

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
    /// Reads or changes a key's mark.
    Mark,
    /// Reads or writes a request to break another sidecar's lease, or its response.
    Break,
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
        Self::Mark,
        Self::Break,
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
            Self::Mark => "mark",
            Self::Break => "break",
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
    // A histogram has about 20 series, so it is only created by its first observation.
    acquire_seconds: OnceCell<Histogram>,
    hold_seconds: OnceCell<Histogram>,
    request_seconds: [OnceCell<Histogram>; BackendOperation::ALL.len()],
    slow_waiters: IntGauge,
    oldest_lease_seconds: Gauge,
    oldest_waiter_seconds: Gauge,
    renewals_extended: IntCounter,
    recovering: IntGauge,
    /// The findings that have a series in `pawl_backend_finding`.
    findings: RefCell<BTreeSet<(&'static str, bool)>>,
    /// Once set, no series is looked up by its labels, because that would create it again.
    is_closed: Cell<bool>,
    /// The number of active leases. A multi-key lease counts once for each key.
    pub held: IntGauge,
    /// The number of callers that are waiting for a lease.
    pub waiters: IntGauge,
    /// The number of lost leases, for each reason.
    pub losses: [(LossReason, IntCounter); LossReason::ALL.len()],
}

impl PolicyMetrics {
    pub(super) fn new(metrics: &Metrics, policy: &str, backend: &'static str) -> Self {
        let labels = [policy, backend];

        // Initialize the series to 0, because rate() misses the increment that creates a series.
        let losses = LossReason::ALL.map(|reason| {
            let labels = [policy, backend, reason.as_str()];
            (reason, metrics.lost.with_label_values(&labels))
        });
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
            acquire_seconds: OnceCell::new(),
            hold_seconds: OnceCell::new(),
            request_seconds: Default::default(),
            slow_waiters: metrics.slow_waiters.with_label_values(&labels),
            oldest_lease_seconds: metrics.oldest_lease_seconds.with_label_values(&labels),
            oldest_waiter_seconds: metrics.oldest_waiter_seconds.with_label_values(&labels),
            renewals_extended: metrics
                .renewals
                .with_label_values(&[policy, backend, "extended"]),
            recovering: metrics.recovering.with_label_values(&labels),
            findings: RefCell::default(),
            held: metrics.held.with_label_values(&labels),
            waiters: metrics.waiters.with_label_values(&labels),
            losses,
            metrics: metrics.clone(),
            is_closed: Cell::new(false),
            policy: policy.to_owned(),
            backend,
        }
    }

    /// Counts a grant, and records how long its caller waited.
    pub fn record_grant(&self, waited: Duration) {
        self.acquires_granted.inc();
        let labels = [&self.policy, self.backend];
        self.observe(
            &self.acquire_seconds,
            &self.metrics.acquire_seconds,
            &labels,
            waited,
        );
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

    /// Records how long a lease was held.
    pub fn record_lease_end(&self, held_for: Duration) {
        let labels = [&self.policy, self.backend];
        self.observe(
            &self.hold_seconds,
            &self.metrics.hold_seconds,
            &labels,
            held_for,
        );
    }

    /// Counts a lost lease.
    pub fn record_loss(&self, reason: LossReason) {
        if let Some((_, count)) = self.losses.iter().find(|(other, _)| *other == reason) {
            count.inc();
        }
    }

    /// Sets the ages of the oldest lease and of the oldest waiter.
    pub fn set_oldest_ages(&self, lease: Duration, waiter: Duration) {
        self.oldest_lease_seconds.set(lease.as_secs_f64());
        self.oldest_waiter_seconds.set(waiter.as_secs_f64());
    }

    /// Sets the number of waiters that have used more than half of their wait.
    pub fn set_slow_waiters(&self, count: usize) {
        self.slow_waiters
            .set(i64::try_from(count).unwrap_or(i64::MAX));
    }

    /// Records whether the backend is in a recovery pause.
    pub fn set_recovering(&self, is_recovering: bool) {
        self.recovering.set(i64::from(is_recovering));
    }

    /// Exports these findings, and removes the series of all others. Each is a reason, and whether
    /// it stops locks.
    pub fn set_findings(&self, findings: BTreeSet<(&'static str, bool)>) {
        if self.is_closed.get() {
            return;
        }

        let family = &self.metrics.findings;
        let labels = |(reason, is_fatal): (&'static str, bool)| {
            let fatal = if is_fatal { "true" } else { "false" };
            [self.policy.as_str(), self.backend, reason, fatal]
        };
        for finding in self.findings.take().difference(&findings) {
            // This fails only if the series does not exist.
            let _ = family.remove_label_values(&labels(*finding));
        }
        for finding in &findings {
            family.with_label_values(&labels(*finding)).set(1);
        }
        self.findings.replace(findings);
    }

    /// Records the duration of a backend call and, if it failed, counts the error.
    pub fn record_backend_call(
        &self,
        operation: BackendOperation,
        elapsed: Duration,
        error: Option<ErrorCategory>,
    ) {
        let histogram = &self.request_seconds[operation as usize];
        let labels = [&self.policy, self.backend, operation.as_str()];
        self.observe(histogram, &self.metrics.request_seconds, &labels, elapsed);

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

    /// Records a time in `histogram`, which is first taken from `family` if necessary.
    fn observe(
        &self,
        histogram: &OnceCell<Histogram>,
        family: &HistogramVec,
        labels: &[&str],
        time: Duration,
    ) {
        if !self.is_closed.get() {
            let histogram = histogram.get_or_init(|| family.with_label_values(labels));
            histogram.observe(time.as_secs_f64());
        }
    }

    /// Removes the policy's series. Anything that is recorded afterwards is not exported.
    pub fn close(&self) {
        self.set_findings(BTreeSet::new());
        self.is_closed.set(true);

        let metrics = &self.metrics;
        let policy_labels = [self.policy.as_str(), self.backend];
        let labels_with = |last: &'static str| [self.policy.as_str(), self.backend, last];

        // Removal fails only if the series does not exist.
        for vec in [&metrics.acquire_seconds, &metrics.hold_seconds] {
            let _ = vec.remove_label_values(&policy_labels);
        }
        for vec in [
            &metrics.held,
            &metrics.waiters,
            &metrics.slow_waiters,
            &metrics.recovering,
        ] {
            let _ = vec.remove_label_values(&policy_labels);
        }
        for vec in [
            &metrics.oldest_lease_seconds,
            &metrics.oldest_waiter_seconds,
        ] {
            let _ = vec.remove_label_values(&policy_labels);
        }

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
