//! The leases, holds and waiters of one sidecar.

use serde::{Deserialize, Serialize};

use crate::{Text, is_default};

/// The response to `GET /v1/locks`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OverviewList<Policies = Vec<Overview<'static>>> {
    /// An [`Overview`] of each policy that the caller is authorized for.
    pub policies: Policies,
    /// The number of the other policies.
    #[serde(default)]
    pub hidden_policies: usize,
}

/// The response to `GET /v1/locks/{policy}`. A list may be cut short, but its count is complete.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Overview<
    'a,
    Leases = Vec<ListedLease<'a>>,
    Holds = Vec<ListedHold<'a>>,
    Waiters = Vec<ListedWaiter<'a>>,
> {
    /// The policy's name.
    pub policy: Text<'a>,
    /// The kind of its backend, such as `redis`.
    #[serde(default)]
    pub backend: Text<'a>,
    /// The sidecar's name.
    #[serde(default)]
    pub host: Text<'a>,
    /// The [`ListedLease`]s, oldest first.
    pub leases: Leases,
    /// The number of leases.
    pub lease_count: u64,
    /// The [`ListedHold`]s, those with the most waiters first.
    #[serde(default)]
    pub holds: Holds,
    /// The number of holds.
    #[serde(default)]
    pub hold_count: u64,
    /// The [`ListedWaiter`]s, oldest first.
    pub waiting: Waiters,
    /// The number of waiters.
    #[serde(rename = "waiters")]
    pub waiter_count: u64,
}

/// One key of a lease.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ListedLease<'a> {
    /// The key.
    pub key: Text<'a>,
    /// The owner's name.
    pub owner: Text<'a>,
    /// `exclusive` or `shared`.
    pub mode: Text<'a>,
    /// `held`, or `uncertain` while renewals fail.
    #[serde(default)]
    pub state: Text<'a>,
    /// The lease's token for this key.
    pub fencing_token: u64,
    /// The time since the grant.
    pub held_for_ms: u64,
    /// The time that remains without a renewal.
    #[serde(default)]
    pub expires_in_ms: u64,
    /// What shows that the owner is alive: `stream` or `call`.
    pub sign_of_life: Text<'a>,
    /// The time since that call.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_call_ago_ms: Option<u64>,
}

/// A key that the sidecar holds or waits for.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListedHold<'a> {
    /// The key.
    pub key: Text<'a>,
    /// Whether the sidecar has it at the backend.
    pub held: bool,
    /// The number of its leases.
    pub leases: u32,
    /// The number of its waiters.
    pub waiters: u32,
}

/// A caller that waits for a key.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ListedWaiter<'a> {
    /// The key.
    pub key: Text<'a>,
    /// The owner's name.
    pub owner: Text<'a>,
    /// `exclusive` or `shared`.
    pub mode: Text<'a>,
    /// The time since its request.
    pub waited_ms: u64,
    /// Whether it takes any of several permits.
    #[serde(default, skip_serializing_if = "is_default")]
    pub for_permit: bool,
}
