//! Leases as applications see them.

use std::{fmt, time::Duration};

use crate::{
    time::{Deadline, Instant, Ttl},
    token::FencingToken,
};

/// The number of a lease within its slot. It is internal and unique for the life of the process; callers use the secret
/// handle (`leaseId`) that the registry keeps.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LeaseRef(pub u64);

/// How many owners a key may have at once.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum LockMode {
    /// One.
    #[default]
    Exclusive,
    /// Any number, if all of them asked for shared mode.
    Shared,
}

impl LockMode {
    /// Whether owners with these two modes may own a key at the same time.
    pub const fn is_compatible(self, other: Self) -> bool {
        matches!((self, other), (Self::Shared, Self::Shared))
    }

    /// `exclusive` or `shared`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Exclusive => "exclusive",
            Self::Shared => "shared",
        }
    }
}

impl fmt::Display for LockMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The order in which waiters are served.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum QueueOrder {
    /// First come, first served, across all sidecars.
    #[default]
    Fifo,
    /// Fastest: waiters of the holding sidecar may overtake a remote one up to [`MAX_LOCAL_PASSES`] times.
    Any,
}

/// How often local waiters may overtake a remote one under [`QueueOrder::Any`].
pub const MAX_LOCAL_PASSES: u8 = 16;

/// The party that renews a lease.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum RenewMode {
    /// The sidecar, until release, `maxHold` or the idle limit.
    #[default]
    Auto,
    /// The caller. Without its renewals the lease ends one ttl after the grant.
    Manual,
}

/// Why a lease ended without its owner's release.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum LossReason {
    /// The local deadline passed before the backend confirmed a renewal.
    Expired,
    /// The caller did not renew in time.
    NotRenewed,
    /// The lease reached `maxHold`.
    MaxHold,
    /// No call used the auto-renewed lease for the policy's idle limit.
    Idle,
    /// The backend answered that the hold no longer exists or has a different owner.
    NotOwner,
    /// The backend's session ended, and the hold with it.
    SessionLost,
    /// The sidecar is shutting down.
    Draining,
    /// The policy was removed or its backend changed, and the grace period ended.
    PolicyRemoved,
    /// The lease covers several keys, and one of them was lost.
    Sibling,
}

impl LossReason {
    /// All reasons, for label sets and documents.
    pub const ALL: [Self; 9] = [
        Self::Expired,
        Self::NotRenewed,
        Self::MaxHold,
        Self::Idle,
        Self::NotOwner,
        Self::SessionLost,
        Self::Draining,
        Self::PolicyRemoved,
        Self::Sibling,
    ];

    /// The reason as the API and the metrics name it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Expired => "expired",
            Self::NotRenewed => "not_renewed",
            Self::MaxHold => "max_hold",
            Self::Idle => "idle",
            Self::NotOwner => "not_owner",
            Self::SessionLost => "session_lost",
            Self::Draining => "draining",
            Self::PolicyRemoved => "policy_removed",
            Self::Sibling => "sibling",
        }
    }
}

/// The state of a lease at an instant. It is computed for each answer and never stored as a flag.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseState {
    /// Before the deadline, and the backend answers.
    Held,
    /// Before the deadline, but the backend is silent or failing.
    Uncertain,
    /// After the deadline, or ended earlier for the given reason. Final.
    Lost(LossReason),
    /// Released by its owner. Final.
    Released,
}

/// A lease as it is granted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaseGrant {
    /// The number of the lease.
    pub lease: LeaseRef,
    /// Its fencing token.
    pub token: FencingToken,
    /// Its mode.
    pub mode: LockMode,
    /// Its time to live: each renewal extends it by this much.
    pub ttl: Ttl,
    /// When it ends unless it is renewed. Always later than the instant of the grant.
    pub deadline: Deadline,
    /// How long the caller waited for it.
    pub waited: Duration,
}

/// A lease as it is at an instant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaseView {
    /// Its state.
    pub state: LeaseState,
    /// Its fencing token.
    pub token: FencingToken,
    /// Its mode.
    pub mode: LockMode,
    /// Its time to live.
    pub ttl: Ttl,
    /// When it ends unless it is renewed.
    pub deadline: Deadline,
    /// When it was granted.
    pub granted: Instant,
}
