//! Builds the content of `/status` and `/readyz`. The operator reads the status, and
//! `docs/development/operator.md` describes its format.

use std::{collections::BTreeMap, rc::Rc, sync::Arc};

use arc_swap::ArcSwap;
use pawl_crds::conditions::{ACCEPTED, BACKEND_READY, reasons};
use pawl_kit::admin::{Concern, Readiness, StatusSource};
use pawl_lock::{Owner, PolicyName, backend::SafetyClass};
use prometheus::IntGauge;
use serde::Serialize;
use serde_json::Value;

use super::{
    EngineError, OpenError, Policy,
    state::{health::Health, policy::Phase},
};

/// Holds the latest status report, which the admin server can read from any thread. It is cheap to
/// clone.
#[derive(Clone, Debug)]
pub struct StatusBoard(Arc<ArcSwap<Report>>);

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
    pub intended: Option<PolicyName>,
    /// The policy whose last valid version is still being served, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// The reason for the status condition, in `CamelCase`.
    pub reason: &'static str,
    /// A sentence that describes the problem. It never quotes a value from the file, because that
    /// value could be a misplaced password.
    pub message: String,
}

/// The body of `/status`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    identity: String,
    version: &'static str,
    is_draining: bool,
    policies: Vec<Row>,
    faults: Vec<PolicyFileError>,
}

/// The status of one policy.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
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
    conditions: [Condition; 2],
    findings: Vec<Found>,
    /// The number of keys that applications hold.
    held: Count,
    waiters: Count,
}

/// A status condition in the style of Kubernetes.
#[derive(Debug, Serialize)]
struct Condition {
    r#type: &'static str,
    status: &'static str,
    reason: &'static str,
    message: String,
}

/// A finding of the backend's last health check.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Found {
    reason: &'static str,
    is_fatal: bool,
    message: String,
}

/// A gauge that is read during serialization, so its value is always current. `None` serializes as
/// zero.
#[derive(Debug)]
struct Count(Option<IntGauge>);

impl Serialize for Count {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_i64(self.0.as_ref().map_or(0, IntGauge::get))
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
pub(super) struct Reporter {
    identity: String,
    board: StatusBoard,
    readiness: Readiness,
    /// The entry of each policy in `/readyz`.
    concerns: BTreeMap<PolicyName, Concern>,
    faults: Vec<PolicyFileError>,
    /// The reason why no policy can be read, if that is the case.
    unreadable: Option<String>,
    /// The entry in `/readyz` that reports that reason.
    unreadable_concern: Concern,
}

impl Reporter {
    pub(super) fn new(identity: &Owner, readiness: Readiness) -> Self {
        let empty = Report {
            identity: identity.to_string(),
            version: env!("CARGO_PKG_VERSION"),
            is_draining: false,
            policies: Vec::new(),
            faults: Vec::new(),
        };

        Self {
            identity: identity.to_string(),
            board: StatusBoard(Arc::new(ArcSwap::from_pointee(empty))),
            unreadable: None,
            unreadable_concern: readiness.concern("policies"),
            readiness,
            concerns: BTreeMap::new(),
            faults: Vec::new(),
        }
    }

    pub(super) fn board(&self) -> StatusBoard {
        self.board.clone()
    }

    pub(super) fn set_faults(&mut self, faults: Vec<PolicyFileError>) {
        self.faults = faults;
    }

    pub(super) fn set_unreadable(&mut self, why: Option<String>) {
        match &why {
            Some(why) => self.unreadable_concern.raise(why),
            None => self.unreadable_concern.clear(),
        }
        self.unreadable = why;
    }

    /// Returns the policy that the refused files were meant to define, if there is exactly one.
    pub(super) fn only_refused(&self) -> Option<&PolicyName> {
        let mut names = self
            .faults
            .iter()
            .filter_map(|fault| fault.intended.as_ref());
        names.next().filter(|only| names.all(|name| name == *only))
    }

    /// Returns the error for a policy that is missing because its file was refused or because no
    /// file can be read. Returns `None` if neither applies.
    pub(super) fn refusal(&self, policy: &PolicyName) -> Option<EngineError> {
        let is_meant = |fault: &&PolicyFileError| fault.intended.as_ref() == Some(policy);
        let (reason, message) = match self.faults.iter().find(is_meant) {
            Some(fault) => (fault.reason, format!("{}: {}", fault.file, fault.message)),
            None => (reasons::INVALID, self.unreadable.clone()?),
        };

        Some(EngineError::PolicyRefused {
            policy: policy.clone(),
            reason,
            message,
        })
    }

    /// Publishes the current state of the policies to the board and to `/readyz`.
    pub(super) fn report<'a>(
        &mut self,
        policies: impl Iterator<Item = &'a Rc<Policy>>,
        is_draining: bool,
    ) {
        if is_draining {
            self.readiness.drain();
        }

        let mut rows = Vec::new();
        let mut concerns = BTreeMap::new();
        for policy in policies {
            let row = self.row(policy);
            let concern = self.concerns.remove(policy.name()).unwrap_or_else(|| {
                let name = format!("policy/{}", policy.name());
                self.readiness.concern(name)
            });

            match row.trouble() {
                Some(trouble) => concern.raise(trouble),
                None => concern.clear(),
            }

            concerns.insert(policy.name().clone(), concern);
            rows.push(row);
        }

        // Dropping the old map clears the concerns of policies that no longer exist.
        self.concerns = concerns;

        self.board.0.store(Arc::new(Report {
            identity: self.identity.clone(),
            version: env!("CARGO_PKG_VERSION"),
            is_draining,
            policies: rows,
            faults: self.faults.clone(),
        }));
    }

    fn row(&self, policy: &Policy) -> Row {
        let state = policy.state().borrow();
        let origin = &state.settings.origin;
        let service = state.phase.service();

        let gauge = |which: fn(&crate::metrics::PolicyMetrics) -> &IntGauge| {
            Count(service.map(|service| which(&service.metrics).clone()))
        };

        let fault = self
            .faults
            .iter()
            .find(|fault| fault.policy.as_deref() == Some(policy.name().as_str()));
        let health =
            service.map_or_else(Health::default, |service| service.health.borrow().clone());

        let found = |finding: &pawl_lock::backend::Finding| Found {
            reason: finding.reason,
            is_fatal: finding.is_fatal,
            message: finding.message.clone(),
        };

        Row {
            name: policy.name().to_string(),
            namespace: state.settings.namespace.to_string(),
            file: origin.file.clone(),
            hash: origin.hash.clone(),
            generation: fault
                .and_then(|fault| fault.generation)
                .or(origin.generation),
            observed_generation: origin.generation,
            resource_version: origin.resource_version.clone(),
            state: word(&state.phase),
            backend: policy.backend(),
            class: policy.class().map(SafetyClass::as_str),
            conditions: [
                accepted(&state.phase, fault),
                backend_ready(&state.phase, &health),
            ],
            findings: health.findings().iter().map(found).collect(),
            held: gauge(|metrics| &metrics.held),
            waiters: gauge(|metrics| &metrics.waiters),
        }
    }
}

impl Row {
    /// Describes the first condition that is not `True`, if there is one.
    fn trouble(&self) -> Option<String> {
        let is_unmet = |condition: &&Condition| condition.status != "True";
        let unmet = self.conditions.iter().find(is_unmet)?;
        Some(format!("{}: {}", unmet.reason, unmet.message))
    }
}

const fn word(phase: &Phase) -> &'static str {
    match phase {
        Phase::Serving(_) => "Serving",
        Phase::Refused(_) => "Refused",
        Phase::Switching { .. } => "Switching",
        Phase::Removed(_) => "Removed",
    }
}

fn accepted(phase: &Phase, fault: Option<&PolicyFileError>) -> Condition {
    let (status, reason, message) = match (phase, fault) {
        (Phase::Refused(OpenError { reason, message }), _) => ("False", *reason, message.clone()),
        (_, Some(fault)) => (
            "False",
            fault.reason,
            format!("served as it was before: {}", fault.message),
        ),
        (Phase::Serving(_), None) => ("True", reasons::VALID, String::new()),
        (Phase::Switching { .. }, None) => (
            "True",
            reasons::DRAINING,
            "the backend changed: waiting for the leases on the old one".to_owned(),
        ),
        (Phase::Removed(_), None) => (
            "True",
            reasons::DRAINING,
            "the policy was removed: waiting for its leases".to_owned(),
        ),
    };

    Condition {
        r#type: ACCEPTED,
        status,
        reason,
        message,
    }
}

fn backend_ready(phase: &Phase, health: &Health) -> Condition {
    let (status, reason, message) = match phase {
        Phase::Refused(OpenError { reason, message }) => ("False", *reason, message.clone()),
        Phase::Serving(_) | Phase::Switching { .. } | Phase::Removed(_) => (
            match health.is_ready() {
                Some(true) => "True",
                Some(false) => "False",
                None => "Unknown",
            },
            health.reason(),
            health.to_string(),
        ),
    };

    Condition {
        r#type: BACKEND_READY,
        status,
        reason,
        message,
    }
}
