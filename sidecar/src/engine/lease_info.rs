//! The engine's answers about a lease.

use std::time::Duration;

use pawl_kit::clock::WallTime;
use pawl_lock::{
    Deadline, FencingToken, Key, LossReason, Owner, PolicyName, Ttl,
    lease::{LockMode, RenewMode},
};
use tokio::sync::watch;

use super::LeaseId;

/// A key of a lease and the token for the resource that it guards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyGrant {
    /// The key.
    pub key: Key,
    /// Its fencing token.
    pub token: FencingToken,
}

/// A lease over one key or several that is alive, computed against its deadline at the instant of the answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaseInfo {
    /// Its secret handle.
    pub lease_id: LeaseId,
    /// The policy.
    pub policy: PolicyName,
    /// Each key with its token, in the order of the keys' bytes; at least one.
    pub grants: Vec<KeyGrant>,
    /// Its owner.
    pub owner: Owner,
    /// Its mode.
    pub mode: LockMode,
    /// The side that renews it.
    pub renew: RenewMode,
    /// Its time to live.
    pub ttl: Ttl,
    /// Whether the backend is silent or failing for any of its keys.
    pub is_uncertain: bool,
    /// When it ends if nothing renews it: the earliest deadline of its keys.
    pub deadline: Deadline,
    /// The deadline as a time of day.
    pub valid_until: WallTime,
    /// The time of day of the grant.
    pub granted_at: WallTime,
    /// The time since the grant.
    pub held_for: Duration,
}

/// A change of a lease, as a stream shows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseEvent {
    /// The deadline moved, and the backend answers (again).
    Renewed {
        /// The new deadline.
        deadline: Deadline,
    },
    /// The backend is silent or failing; the lease is valid until this deadline.
    Uncertain {
        /// The deadline.
        deadline: Deadline,
    },
    /// It is lost. The last event.
    Lost {
        /// The reason.
        reason: LossReason,
    },
    /// Its owner released it. The last event.
    Released,
}

/// A subscription to the changes of one lease. It is bounded: a slow reader gets only the latest change, and always the
/// last one.
#[derive(Debug)]
pub struct LeaseEvents(pub(super) watch::Receiver<Option<LeaseEvent>>);

impl LeaseEvents {
    /// The next change; nothing after the last one, because the sender ends with the lease. Cancel safe.
    pub async fn next(&mut self) -> Option<LeaseEvent> {
        self.0.changed().await.ok()?;
        *self.0.borrow_and_update()
    }
}
