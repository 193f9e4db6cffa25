//! The information and events that the engine reports about a lease.

use std::time::Duration;

use pawl_kit::clock::WallTime;
use pawl_lock::{
    Deadline, FencingToken, Key, LossReason, Owner, PolicyName, Ttl,
    lease::{LockMode, RenewMode},
};
use tokio::sync::watch;

use super::LeaseId;

/// One key of a lease, with the fencing token to present to the resource that the key guards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyGrant {
    /// The granted key.
    pub key: Key,
    /// The fencing token of this grant.
    pub token: FencingToken,
}

/// A snapshot of an active lease over one or more keys. The lease was checked against its deadline
/// when the snapshot was taken.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaseInfo {
    /// The secret id with which the owner renews and releases the lease.
    pub lease_id: LeaseId,
    /// The policy that granted the lease.
    pub policy: PolicyName,
    /// The keys with their tokens, sorted bytewise by key. Never empty.
    pub grants: Vec<KeyGrant>,
    /// The number of the permit, counted from 0, if the acquire asked for one.
    pub permit: Option<u8>,
    /// The display name of the owner.
    pub owner: Owner,
    /// Whether the lease is exclusive or shared.
    pub mode: LockMode,
    /// Whether the sidecar or the owner renews the lease.
    pub renew: RenewMode,
    /// How long the lease lasts without a renewal.
    pub ttl: Ttl,
    /// Whether the backend is unresponsive or failing for any of the keys.
    pub is_uncertain: bool,
    /// When the lease expires unless it is renewed. This is the earliest deadline of its keys.
    pub deadline: Deadline,
    /// The deadline in wall-clock time.
    pub valid_until: WallTime,
    /// The wall-clock time of the grant.
    pub granted_at: WallTime,
    /// The time since the grant.
    pub held_for: Duration,
}

/// A change in the state of a lease, as reported on a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseEvent {
    /// The deadline was extended, and the backend is responding.
    Renewed {
        /// The new deadline.
        deadline: Deadline,
    },
    /// The backend is unresponsive or failing, so the lease may not be renewed in time.
    Uncertain {
        /// The deadline until which the lease remains valid.
        deadline: Deadline,
    },
    /// The lease was lost. No further events follow.
    Lost {
        /// Why the lease was lost.
        reason: LossReason,
    },
    /// The owner released the lease. No further events follow.
    Released,
}

/// A subscription to the events of one lease. Only the latest event is buffered, so a slow reader
/// may skip events, but it always receives the final one.
#[derive(Debug)]
pub struct LeaseEvents(pub(super) watch::Receiver<Option<LeaseEvent>>);

impl LeaseEvents {
    /// Waits for the next event. Returns `None` after the final event, because the sender is
    /// dropped with the lease. This method is cancel safe.
    pub async fn next(&mut self) -> Option<LeaseEvent> {
        self.0.changed().await.ok()?;
        *self.0.borrow_and_update()
    }
}
