//! The runs of jobs.

use serde::{Deserialize, Serialize};

use crate::{Text, Timestamp};

/// The response to `GET /v1/once/{policy}/{key}`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RunState<'a> {
    /// The policy's name.
    pub policy: Text<'a>,
    /// The job's key.
    pub key: Text<'a>,
    /// The run's name.
    pub occurrence: Text<'a>,
    /// Whether the key's mark lists that run.
    pub done: bool,
    /// The newest successful run, which may be another one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_success: Option<Success<'a>>,
}

/// A key that has a mark. With an `error`, only its name is known.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MarkedKey<'a> {
    /// The job's key.
    pub key: Text<'a>,
    /// Whether its newest run still counts as done.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub done: Option<bool>,
    /// That run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_success: Option<Success<'a>>,
    /// Why the mark cannot be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<Text<'a>>,
}

/// A successful run. Only its name is known, unless it is the newest of its key.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Success<'a> {
    /// The time since it was marked as done.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ago_ms: Option<u64>,
    /// When it was marked as done.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at: Option<Timestamp>,
    /// The token of its lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fencing_token: Option<u64>,
    /// Its name, which can be empty.
    pub occurrence: Text<'a>,
    /// The owner of its lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<Text<'a>>,
}

/// The response to `DELETE /v1/once/{policy}/{key}`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Forgotten {
    /// How many occurrences were removed.
    pub forgotten: usize,
}
