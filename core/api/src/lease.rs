//! A lease, from the wait for it to its end.

use serde::{Deserialize, Serialize};

use crate::{Text, Timestamp};

/// The data of the `queued` event.
#[derive(Debug, Serialize, Deserialize)]
pub struct Queued {
    /// The caller's place in the queue, from 1.
    pub position: u64,
}

/// The response to an acquire, and the data of the `granted` event.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Grant<'a> {
    /// The secret with which the owner renews and releases the lease.
    pub lease_id: Text<'a>,
    /// The policy's name.
    pub policy: Text<'a>,
    /// The key, if the request's path has named it.
    #[serde(flatten)]
    pub only_key: Option<KeyToken<'a>>,
    /// The number of the permit, if one was requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub permit: Option<u8>,
    /// `exclusive` or `shared`.
    pub mode: Text<'a>,
    /// How long the lease lasts without a renewal.
    pub ttl_ms: u64,
    /// When the lease expires.
    #[serde(flatten)]
    pub expiry: Expiry,
    /// The time since the sidecar received the request.
    pub waited_ms: u64,
    /// The keys, if the request's body has named them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub grants: Vec<KeyToken<'a>>,
}

/// The response to `GET /v1/leases/{leaseId}`, and to a renewal.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LeaseState<'a> {
    /// The policy's name.
    pub policy: Text<'a>,
    /// The key, if the lease has only one.
    #[serde(flatten)]
    pub only_key: Option<KeyToken<'a>>,
    /// The number of the permit, if one was requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub permit: Option<u8>,
    /// `held`, or `uncertain` while renewals fail.
    pub state: Text<'a>,
    /// The owner's name.
    pub owner: Text<'a>,
    /// `exclusive` or `shared`.
    pub mode: Text<'a>,
    /// `auto` or `manual`.
    pub renew: Text<'a>,
    /// How long the lease lasts without a renewal.
    pub ttl_ms: u64,
    /// When the lease expires.
    #[serde(flatten)]
    pub expiry: Expiry,
    /// The time of the grant.
    pub granted_at: Timestamp,
    /// The time since the grant.
    pub held_for_ms: u64,
    /// The keys, if the lease has several.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub grants: Vec<KeyToken<'a>>,
}

/// A key of a lease.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeyToken<'a> {
    /// The key.
    pub key: Text<'a>,
    /// A number that is larger for every later grant of the key.
    pub fencing_token: u64,
}

/// When a lease expires. This is also the data of the `renewed` and `uncertain` events.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Expiry {
    /// The remaining time when this was written, rounded down.
    pub expires_in_ms: u64,
    /// The same instant, by the sidecar's wall clock.
    pub valid_until: Timestamp,
}

/// The data of the `lost` event.
#[derive(Debug, Serialize, Deserialize)]
pub struct Loss<'a> {
    /// An identifier of the cause, such as `expired`.
    pub reason: Text<'a>,
    /// The cause, for people.
    pub detail: Text<'a>,
}

/// The response to a break.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Broken<'a> {
    /// The policy's name.
    pub policy: Text<'a>,
    /// The key, and the token of the broken lease.
    #[serde(flatten)]
    pub key: KeyToken<'a>,
    /// The owner of that lease.
    pub owner: Text<'a>,
    /// How long the key stays locked, unless that owner releases it.
    pub free_in_ms: u64,
}
