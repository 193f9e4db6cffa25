//! The state of keys.

use serde::{Deserialize, Serialize};

use crate::{Success, Text, Timestamp, is_default};

/// The response to `GET /v1/locks/{policy}/{key}`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeyState<'a, Holders = Vec<Holder<'a>>> {
    /// The policy's name.
    #[serde(default)]
    pub policy: Text<'a>,
    /// The key.
    pub key: Text<'a>,
    /// Whether the key has a holder.
    #[serde(default)]
    pub held: bool,
    /// Why an acquire would be refused, such as `held` or `lock_delay`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text<'a>>,
    /// The recovery pause, if there is one.
    #[serde(flatten)]
    pub pause: Option<RecoveryPause>,
    /// A copy of the first holder.
    #[serde(flatten)]
    pub first_holder: Option<Holder<'a>>,
    /// The waiting callers if the key is `local`, or else the waiting sidecars.
    #[serde(default)]
    pub waiters: u32,
    /// The callers that wait at the responding sidecar.
    #[serde(default)]
    pub waiting_callers: u32,
    /// The sidecars in the backend's queue, if the backend has responded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting_sidecars: Option<u32>,
    /// Whether a lease of the responding sidecar holds the key.
    #[serde(default)]
    pub local: bool,
    /// `false` if a holder may only be keeping the key for its next caller.
    #[serde(default)]
    pub confirmed: bool,
    /// The [`Holder`]s.
    pub holders: Holders,
    /// How many more holders there are.
    #[serde(default, skip_serializing_if = "is_default")]
    pub omitted_holders: usize,
    /// The newest successful run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_success: Option<Success<'a>>,
    /// Why that run is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_success_error: Option<Text<'a>>,
}

/// A lease of the responding sidecar, or what is known of a holder elsewhere.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Holder<'a> {
    /// The owner's name.
    pub owner: Text<'a>,
    /// The name of its sidecar.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<Text<'a>>,
    /// `exclusive` or `shared`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<Text<'a>>,
    /// The token of the lease, or the one that the backend has for that sidecar.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fencing_token: Option<u64>,
    /// When the lease was granted, or that sidecar took the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<Timestamp>,
    /// The time since then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held_for_ms: Option<u64>,
    /// The time that remains without a renewal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_in_ms: Option<u64>,
}

/// A time in which the backend grants nothing, because it may have lost locks.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RecoveryPause {
    /// The time until its end.
    pub retry_after_ms: u64,
    /// Whether it has yet to begin, so that its end is an estimate.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pending: bool,
}

/// The response to `GET /v1/keys/{policy}` or `GET /v1/marks/{policy}`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeyPage<'a, Keys = Vec<ListedKey<'a>>> {
    /// The policy's name.
    pub policy: Text<'a>,
    /// The [`ListedKey`]s or [`MarkedKey`](crate::MarkedKey)s. A page before the last can be empty.
    pub keys: Keys,
    /// The cursor of the next page, unless this is the last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<Text<'a>>,
    /// `recovering`, if there is a `pause`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text<'a>>,
    /// On the last page, the recovery pause if there is one.
    #[serde(flatten)]
    pub pause: Option<RecoveryPause>,
}

/// A key that any sidecar holds. With an `error`, only its name is known.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ListedKey<'a> {
    /// The key.
    pub key: Text<'a>,
    /// Why an acquire would be refused, such as `held` or `lock_delay`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text<'a>>,
    /// `false` if a holder may only be keeping the key for its next caller.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub confirmed: Option<bool>,
    /// The sidecars in the backend's queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting_sidecars: Option<u32>,
    /// One holder for each sidecar.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holders: Option<Vec<Holder<'a>>>,
    /// Why the key's state cannot be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<Text<'a>>,
}
