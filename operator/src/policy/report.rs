//! A sidecar's report on its policies, read from its `/status` (`docs/development/operator.md`).
//!
//! A pod may answer anything, so its report is not trusted: it affects only what the status says of this pod, texts
//! are cut to what a condition may hold, and unknown fields are ignored.

use std::collections::BTreeMap;

use pawl_crds::{
    conditions::{ACCEPTED, BACKEND_READY, reasons},
    names::MAX_POLICIES_PER_POD,
};
use serde::Deserialize;

/// Longest message that is copied into a condition, in characters.
const MAX_MESSAGE_CHARS: usize = 256;
/// Longest reason that is copied into a condition, in bytes.
const MAX_REASON_BYTES: usize = 64;

/// The report of one sidecar.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// The report on each policy, by the policy's name.
    pub policies: BTreeMap<String, PolicyReport>,
}

/// The report on one policy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PolicyReport {
    /// The newest generation that the sidecar has read.
    pub read: Option<i64>,
    /// The generation that the sidecar serves.
    pub served: Option<i64>,
    /// How the sidecar serves it.
    pub state: ServingState,
    /// Whether the sidecar accepted the newest generation.
    pub accepted: Verdict,
    /// Whether the sidecar can lock with the backend.
    pub backend: Verdict,
}

/// How a sidecar serves a policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
pub enum ServingState {
    /// It serves the policy.
    Serving,
    /// It does not serve the policy, because no version of it was ever valid.
    Refused,
    /// It waits until leases on the previous backend have ended.
    Switching,
    /// The policy was deleted, but leases of it still exist.
    Removed,
    /// A state that only other versions of the sidecar know.
    #[serde(other)]
    Other,
}

/// A condition without its times.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// Whether the condition is true; none if that is unknown.
    pub is_true: Option<bool>,
    /// The reason, in one word.
    pub reason: String,
    /// The message for people.
    pub message: String,
}

/// Why an answer is not the report of the pod that was asked.
#[derive(Debug, thiserror::Error)]
pub enum ReportError {
    /// It does not have the format of a sidecar's status.
    #[error("the answer is not a sidecar's status: {0}")]
    Unreadable(#[from] serde_json::Error),
    /// The address belongs to another pod now.
    #[error("the address belongs to another pod")]
    Foreign,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Document {
    identity: String,
    policies: Vec<Row>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    name: String,
    namespace: String,
    generation: Option<i64>,
    observed_generation: Option<i64>,
    state: ServingState,
    #[serde(default)]
    conditions: Vec<Condition>,
}

#[derive(Deserialize)]
struct Condition {
    r#type: String,
    status: String,
    #[serde(default)]
    reason: String,
    #[serde(default)]
    message: String,
}

/// Parses the answer of the sidecar of the pod `name` in `namespace`.
///
/// # Errors
/// [`ReportError`].
pub fn parse(answer: &[u8], namespace: &str, name: &str) -> Result<Report, ReportError> {
    let document: Document = serde_json::from_slice(answer)?;
    if document.identity != name {
        return Err(ReportError::Foreign);
    }
    let rows = document.policies.into_iter();
    let policies = rows
        .filter(|row| row.namespace == namespace)
        .take(MAX_POLICIES_PER_POD)
        .map(|row| (row.name.clone(), row.into()));
    Ok(Report {
        policies: policies.collect(),
    })
}

impl From<Row> for PolicyReport {
    fn from(row: Row) -> Self {
        let verdict = |r#type: &str| {
            let found = row.conditions.iter().find(|found| found.r#type == r#type);
            found.map_or_else(|| Verdict::new(None, reasons::UNKNOWN, ""), Verdict::of)
        };
        Self {
            accepted: verdict(ACCEPTED),
            backend: verdict(BACKEND_READY),
            read: row.generation,
            served: row.observed_generation,
            state: row.state,
        }
    }
}

impl Verdict {
    pub(super) fn new(is_true: Option<bool>, reason: &str, message: impl Into<String>) -> Self {
        Self {
            is_true,
            reason: reason.to_owned(),
            message: message.into(),
        }
    }

    fn of(condition: &Condition) -> Self {
        let is_true = match condition.status.as_str() {
            "True" => Some(true),
            "False" => Some(false),
            _ => None,
        };
        Self::new(
            is_true,
            word(&condition.reason),
            sentence(&condition.message),
        )
    }
}

/// The reason, or `Unknown` if the API server would refuse it in a condition.
fn word(text: &str) -> &str {
    let fits = text.len() <= MAX_REASON_BYTES
        && text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
    if fits { text } else { reasons::UNKNOWN }
}

fn sentence(text: &str) -> String {
    let printable = text.chars().filter(|character| !character.is_control());
    printable.take(MAX_MESSAGE_CHARS).collect()
}

#[cfg(test)]
mod tests;
