//! The webhook's metrics.

use prometheus::{IntCounterVec, Opts, Registry};

/// The name of the counter of admission reviews, which has the label `result`.
pub const ADMISSIONS_METRIC: &str = "pawl_operator_admissions_total";

/// The outcome of a review, as reported in the metric's `result` label.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReviewOutcome {
    /// The pod was changed.
    Patched,
    /// The pod needed no change.
    Unchanged,
    /// The review did not concern the webhook, because the pod lacks the label or is not being
    /// created.
    Skipped,
    /// The pod was refused.
    Denied,
    /// The request was not a review, or was a large one that got no permit in time.
    Invalid,
}

impl ReviewOutcome {
    const ALL: [Self; 5] = [
        Self::Patched,
        Self::Unchanged,
        Self::Skipped,
        Self::Denied,
        Self::Invalid,
    ];

    /// Returns the value of the `result` label.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Patched => "patched",
            Self::Unchanged => "unchanged",
            Self::Skipped => "skipped",
            Self::Denied => "denied",
            Self::Invalid => "invalid",
        }
    }
}

/// Counts reviews by their outcome.
#[derive(Clone, Debug)]
pub(super) struct WebhookMetrics(IntCounterVec);

impl WebhookMetrics {
    pub(super) fn register(registry: &Registry) -> prometheus::Result<Self> {
        let help = "Total number of pod admission reviews, by result.";
        let counter = IntCounterVec::new(Opts::new(ADMISSIONS_METRIC, help), &["result"])?;

        // Create every series up front, so that it is exported as 0 before the first review.
        for outcome in ReviewOutcome::ALL {
            counter.with_label_values(&[outcome.as_str()]);
        }

        pawl_kit::metrics::register(registry, counter).map(Self)
    }

    pub(super) fn record(&self, outcome: ReviewOutcome) {
        self.0.with_label_values(&[outcome.as_str()]).inc();
    }
}
