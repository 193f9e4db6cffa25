//! Whether locks are granted.

use serde::{Deserialize, Serialize};

use crate::{Text, Timestamp};

/// The response to `GET /v1/status` and `GET /v1/status/{policy}`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Status<'a> {
    /// Whether there is a policy, and all are known to grant locks.
    pub grants: bool,
    /// The number of policies that the caller is not authorized for.
    pub hidden_policies: usize,
    /// The other policies.
    pub policies: Vec<PolicyStatus<'a>>,
    /// The files whose policies are not served.
    pub refused_files: Vec<RefusedFile<'a>>,
}

/// Whether one policy grants locks.
#[derive(Debug, Serialize, Deserialize)]
pub struct PolicyStatus<'a> {
    /// Why no lock is granted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<Text<'a>>,
    /// The problems that the check has found.
    pub findings: Vec<Finding<'a>>,
    /// Whether the check has found nothing that stops locks.
    pub grants: bool,
    /// The recovery pause, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pause: Option<StatusPause>,
    /// The policy's name.
    pub policy: Text<'a>,
    /// Where its locks are stored.
    pub server: Text<'a>,
}

/// A problem of a server or its configuration.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Finding<'a> {
    /// Whether it keeps locks from being granted.
    pub is_fatal: bool,
    /// The problem and its remedy.
    pub message: Text<'a>,
    /// Its identifier, such as `EvictionUnsafe`.
    pub reason: Text<'a>,
}

/// A [`RecoveryPause`](crate::RecoveryPause), with the wall time of its end.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StatusPause {
    /// Whether it has yet to begin, so that its end is an estimate.
    pub pending: bool,
    /// The time until its end.
    pub retry_after_ms: u64,
    /// Its end, by the sidecar's wall clock.
    pub until: Timestamp,
}

/// A policy file that the sidecar has refused.
#[derive(Debug, Serialize, Deserialize)]
pub struct RefusedFile<'a> {
    /// The file's name.
    pub file: Text<'a>,
    /// The problem.
    pub message: Text<'a>,
    /// Its identifier, such as `Invalid`.
    pub reason: Text<'a>,
}
