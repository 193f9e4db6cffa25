//! Builds the content of `/status` and `/readyz`. The operator reads the status, and
//! `docs/development/operator.md` describes its format.

use std::{collections::BTreeMap, rc::Rc, sync::Arc};

use arc_swap::ArcSwap;
use pawl_crds::conditions::{ACCEPTED, BACKEND_READY, reasons};
use pawl_kit::admin::{HealthConcern, Readiness, StatusSource};
use pawl_lock::{LossReason, Owner, PolicyName, backend::SafetyClass};
use prometheus::{IntCounter, IntGauge};
use serde::Serialize;
use serde_json::Value;

use super::{EngineError, OpenError, Policy, backend::health::BackendHealth, policy::PolicyPhase};

/// Holds the latest status report, which the admin server reads. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct StatusBoard(Arc<ArcSwap<StatusReport>>);

impl StatusBoard {
    /// Returns the policy files that were refused.
    pub(crate) fn faults(&self) -> Vec<PolicyFileError> {
        self.0.load().faults.clone()
    }
}

/// Describes a policy file that was refused.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PolicyFileError {
    /// The file's name.
    pub file: String,
    /// The SHA-256 hash of the file's content, or an empty string if the file could not be read.
    pub hash: String,
    /// The document's `metadata.generation`, if parsing got that far.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generation: Option<i64>,
    /// The name of the policy that the file was meant to define, if known.
    #[serde(skip)]
    pub intended_policy: Option<PolicyName>,
    /// The policy whose last valid version is still being served, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// The reason for the status condition, in `CamelCase`.
    pub reason: &'static str,
    /// A sentence that describes the problem. It never quotes a value from the file, because that
    /// value could be a misplaced password.
    pub message: String,
}

impl PolicyFileError {
    /// Returns whether the file only has to wait for a move that the operator is making.
    pub(crate) fn is_held_back(&self) -> bool {
        self.reason == reasons::HELD_BACK
    }
}

/// The body of `/status`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct StatusReport {
    identity: String,
    version: &'static str,
    is_draining: bool,
    policies: Vec<PolicyReport>,
    /// The policy files that were refused.
    faults: Vec<PolicyFileError>,
}

/// The status of one policy.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct PolicyReport {
    name: String,
    namespace: String,
    file: String,
    hash: String,
    /// The generation of the most recently read document, even if it was refused.
    generation: Option<i64>,
    /// The generation of the document that is being served.
    observed_generation: Option<i64>,
    resource_version: Option<String>,
    state: &'static str,
    backend: &'static str,
    class: Option<&'static str>,
    conditions: [StatusCondition; 2],
    findings: Vec<FindingReport>,
    /// The number of earlier versions of `spec.backend` that still have leases or waiters.
    earlier_backends: usize,
    /// The number of keys that applications hold.
    held: LiveGauge,
    waiters: LiveGauge,
    losses: LiveLosses,
}

/// A status condition in the style of Kubernetes.
#[derive(Debug, Serialize)]
struct StatusCondition {
    r#type: &'static str,
    status: &'static str,
    reason: &'static str,
    message: String,
}

/// A finding of the backend's last health check.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct FindingReport {
    reason: &'static str,
    is_fatal: bool,
    message: String,
}

/// A gauge that is read during serialization, so its value is always current. `None` serializes as
/// zero.
#[derive(Debug)]
struct LiveGauge(Option<IntGauge>);

impl Serialize for LiveGauge {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_i64(self.0.as_ref().map_or(0, IntGauge::get))
    }
}

/// The counters of lost leases, which are read during serialization. They serialize as an object
/// with a member for each reason that has occurred.
#[derive(Debug)]
struct LiveLosses(Vec<(LossReason, IntCounter)>);

impl Serialize for LiveLosses {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let counts = self.0.iter();
        let counts = counts.map(|(reason, count)| (reason.as_str(), count.get()));
        serializer.collect_map(counts.filter(|(_, count)| *count > 0))
    }
}

impl StatusSource for StatusBoard {
    fn status(&self) -> Value {
        // Serialization cannot fail, because the report is plain data with string keys.
        serde_json::to_value(&**self.0.load()).unwrap_or(Value::Null)
    }
}

/// Publishes status reports to the board, and problems with policies to `/readyz`.
#[derive(Debug)]
pub(super) struct StatusReporter {
    identity: String,
    board: StatusBoard,
    readiness: Readiness,
    /// The entry of each policy in `/readyz`.
    concerns: BTreeMap<PolicyName, HealthConcern>,
    file_errors: Vec<PolicyFileError>,
    /// The reason why no policy can be read, if that is the case.
    unreadable_reason: Option<String>,
    /// The entry in `/readyz` that reports `unreadable_reason`.
    unreadable_concern: HealthConcern,
}

impl StatusReporter {
    pub(super) fn new(identity: &Owner, readiness: Readiness) -> Self {
        let empty = StatusReport {
            identity: identity.to_string(),
            version: env!("CARGO_PKG_VERSION"),
            is_draining: false,
            policies: Vec::new(),
            faults: Vec::new(),
        };

        Self {
            identity: identity.to_string(),
            board: StatusBoard(Arc::new(ArcSwap::from_pointee(empty))),
            unreadable_reason: None,
            unreadable_concern: readiness.concern("policies"),
            readiness,
            concerns: BTreeMap::new(),
            file_errors: Vec::new(),
        }
    }

    pub(super) fn board(&self) -> StatusBoard {
        self.board.clone()
    }

    pub(super) fn set_file_errors(&mut self, errors: Vec<PolicyFileError>) {
        self.file_errors = errors;
    }

    pub(super) fn set_unreadable_reason(&mut self, reason: Option<String>) {
        match &reason {
            Some(reason) => self.unreadable_concern.raise(reason),
            None => self.unreadable_concern.clear(),
        }
        self.unreadable_reason = reason;
    }

    /// Returns the policy that the refused files were meant to define, if there is exactly one.
    pub(super) fn only_refused_policy(&self) -> Option<&PolicyName> {
        let mut names = self
            .file_errors
            .iter()
            .filter_map(|error| error.intended_policy.as_ref());
        names.next().filter(|only| names.all(|name| name == *only))
    }

    /// Returns the error for a policy that is missing because its file was refused or because no
    /// file can be read. Returns `None` if neither applies.
    pub(super) fn refusal_error(&self, policy: &PolicyName) -> Option<EngineError> {
        let is_for_policy =
            |error: &&PolicyFileError| error.intended_policy.as_ref() == Some(policy);
        let (reason, message) = match self.file_errors.iter().find(is_for_policy) {
            Some(error) => (error.reason, format!("{}: {}", error.file, error.message)),
            None => (reasons::INVALID, self.unreadable_reason.clone()?),
        };

        Some(EngineError::PolicyRefused {
            policy: policy.clone(),
            reason,
            message,
        })
    }

    /// Publishes the current state of the policies to the board and to `/readyz`.
    pub(super) fn publish<'a>(
        &mut self,
        policies: impl Iterator<Item = &'a Rc<Policy>>,
        is_draining: bool,
    ) {
        if is_draining {
            self.readiness.drain();
        }

        let mut reports = Vec::new();
        let mut concerns = BTreeMap::new();
        for policy in policies {
            let report = self.policy_report(policy);
            let concern = self.concerns.remove(policy.name()).unwrap_or_else(|| {
                let name = format!("policy/{}", policy.name());
                self.readiness.concern(name)
            });

            match report.first_problem() {
                Some(problem) => concern.raise(problem),
                None => concern.clear(),
            }

            concerns.insert(policy.name().clone(), concern);
            reports.push(report);
        }

        // Dropping the old map clears the concerns of policies that no longer exist.
        self.concerns = concerns;

        self.board.0.store(Arc::new(StatusReport {
            identity: self.identity.clone(),
            version: env!("CARGO_PKG_VERSION"),
            is_draining,
            policies: reports,
            faults: self.file_errors.clone(),
        }));
    }

    fn policy_report(&self, policy: &Policy) -> PolicyReport {
        let state = policy.state().borrow();
        let origin = &state.settings.origin;
        let backend = state.phase.backend();

        let gauge = |select: fn(&crate::metrics::PolicyMetrics) -> &IntGauge| {
            LiveGauge(backend.map(|backend| select(&backend.shared.metrics).clone()))
        };

        let file_error = self
            .file_errors
            .iter()
            .find(|file_error| file_error.policy.as_deref() == Some(policy.name().as_str()));
        let health = backend.map_or_else(BackendHealth::default, |backend| {
            backend.health.borrow().latest.clone()
        });

        let to_report = |finding: &pawl_lock::backend::Finding| FindingReport {
            reason: finding.reason,
            is_fatal: finding.is_fatal,
            message: finding.message.clone(),
        };

        PolicyReport {
            name: policy.name().to_string(),
            namespace: state.settings.namespace.to_string(),
            file: origin.file.clone(),
            hash: origin.hash.clone(),
            generation: file_error
                .and_then(|file_error| file_error.generation)
                .or(origin.generation),
            observed_generation: origin.generation,
            resource_version: origin.resource_version.clone(),
            state: phase_name(&state.phase),
            backend: policy.backend_name(),
            class: policy.safety_class().map(SafetyClass::as_str),
            conditions: [
                accepted_condition(&state.phase, file_error),
                backend_ready_condition(&state.phase, &health),
            ],
            findings: health.findings().iter().map(to_report).collect(),
            earlier_backends: backend.map_or(0, |it| it.predecessor_count()),
            held: gauge(|metrics| &metrics.held),
            waiters: gauge(|metrics| &metrics.waiters),
            losses: LiveLosses(
                backend.map_or_else(Vec::new, |it| it.shared.metrics.losses.to_vec()),
            ),
        }
    }
}

impl PolicyReport {
    /// Describes the first condition that is not `True`, if there is one.
    fn first_problem(&self) -> Option<String> {
        let is_unmet = |condition: &&StatusCondition| condition.status != "True";
        let unmet = self.conditions.iter().find(is_unmet)?;
        Some(format!("{}: {}", unmet.reason, unmet.message))
    }
}

const fn phase_name(phase: &PolicyPhase) -> &'static str {
    match phase {
        PolicyPhase::Serving(_) => "Serving",
        PolicyPhase::Refused(_) => "Refused",
        PolicyPhase::Removed { .. } => "Removed",
    }
}

fn accepted_condition(
    phase: &PolicyPhase,
    file_error: Option<&PolicyFileError>,
) -> StatusCondition {
    let (status, reason, message) = match (phase, file_error) {
        (PolicyPhase::Refused(OpenError { reason, message }), _) => {
            ("False", *reason, message.clone())
        }
        (_, Some(file_error)) => (
            "False",
            file_error.reason,
            format!("still serving the previous version: {}", file_error.message),
        ),
        (PolicyPhase::Serving(_), None) => ("True", reasons::VALID, String::new()),
        (PolicyPhase::Removed { .. }, None) => (
            "True",
            reasons::DRAINING,
            "the policy was removed: waiting for its leases to end".to_owned(),
        ),
    };

    StatusCondition {
        r#type: ACCEPTED,
        status,
        reason,
        message,
    }
}

fn backend_ready_condition(phase: &PolicyPhase, health: &BackendHealth) -> StatusCondition {
    let (status, reason, message) = match phase {
        PolicyPhase::Refused(OpenError { reason, message }) => ("False", *reason, message.clone()),
        PolicyPhase::Serving(_) | PolicyPhase::Removed { .. } => (
            match health.is_ready() {
                Some(true) => "True",
                Some(false) => "False",
                None => "Unknown",
            },
            health.reason(),
            health.to_string(),
        ),
    };

    StatusCondition {
        r#type: BACKEND_READY,
        status,
        reason,
        message,
    }
}
