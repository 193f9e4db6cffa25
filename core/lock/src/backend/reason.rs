//! The reasons why a key is not granted (invariant: No silent failure).

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::KeyInspection;
use crate::lease::QueueOrder;

/// Why a key is not granted.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum BusyReason {
    /// A conflicting hold exists, and nothing suggests that its owner is gone. On Redlock, a
    /// majority of the nodes has that hold.
    Held,
    /// The holder appears to be dead, but its hold has not expired yet. Where holds expire by
    /// observation, the wall clock shows that it has not been renewed for its ttl.
    Overdue,
    /// The last holder lost the key, and the lock delay has not passed.
    LockDelay,
    /// The last holder released the key, and its `minHold` has not passed.
    MinHold,
    /// The key is kept for an earlier waiter, or until the expiry of a former holder.
    #[default]
    Reserved,
    /// Competing attempts split the votes of the Redlock nodes, so that none has a majority.
    Contended,
    /// The server may have lost holds, and grants nothing until they have expired. A backend that
    /// cannot queue attempts during that recovery pause fails them instead (see
    /// [`BackendError::recovers_at`](super::BackendError::recovers_at)).
    Recovering,
}

impl BusyReason {
    /// All reasons.
    pub const ALL: [Self; 7] = [
        Self::Held,
        Self::Overdue,
        Self::LockDelay,
        Self::MinHold,
        Self::Reserved,
        Self::Contended,
        Self::Recovering,
    ];

    /// Returns the name used in the API and in logs.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Held => "held",
            Self::Overdue => "overdue",
            Self::LockDelay => "lock_delay",
            Self::MinHold => "min_hold",
            Self::Reserved => "reserved",
            Self::Contended => "contended",
            Self::Recovering => "recovering",
        }
    }

    /// Returns the reason whose [name](Self::as_str) is `name`.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.as_str() == name)
    }

    /// Returns whether somebody else is doing the work or has just done it, so that a caller with
    /// `skipIfHeld` is refused. After any other reason, the work might be left undone.
    pub const fn allows_skip(self) -> bool {
        matches!(self, Self::Held | Self::MinHold)
    }
}

/// Why a sidecar keeps a hold whose lease was lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Vacancy {
    /// The former owner may rely on its lease until its expiry, or needs its notice.
    Reserved,
    /// The lock delay has to pass, after any such reservation.
    LockDelay,
}

impl From<Vacancy> for BusyReason {
    fn from(vacancy: Vacancy) -> Self {
        match vacancy {
            Vacancy::Reserved => Self::Reserved,
            Vacancy::LockDelay => Self::LockDelay,
        }
    }
}

impl KeyInspection {
    /// Returns why an exclusive try-lock with this lock delay and order would be refused, or `None`
    /// if it would be granted.
    pub fn busy_reason(&self, lock_delay: Duration, order: QueueOrder) -> Option<BusyReason> {
        let mut holds = self.holders.iter().map(|holder| holder.reason);

        if self.is_recovering {
            Some(BusyReason::Recovering)
        } else if holds.clone().any(|reason| reason == BusyReason::Held) {
            Some(BusyReason::Held)
        } else if let Some(reason) = holds.next() {
            Some(reason)
        } else if self.lost_for.is_some_and(|lost_for| lost_for < lock_delay) {
            Some(BusyReason::LockDelay)
        } else if self.is_contended {
            Some(BusyReason::Contended)
        } else {
            (self.waiters > 0 && order == QueueOrder::Fifo).then_some(BusyReason::Reserved)
        }
    }
}
