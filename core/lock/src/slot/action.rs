//! The actions that a slot asks its driver for.

use std::{sync::Arc, time::Duration};

use super::event::{CallId, RenewId, WaiterId};
use crate::{
    backend::{AbandonRequest, AcquireRequest, BackendError, Holder, ReleaseRequest, RenewRequest},
    lease::{LeaseGrant, LeaseRef, LossReason},
    time::Deadline,
};

/// An action for the driver of a slot. Actions are carried out in the order in which they are appended.
#[derive(Debug)]
pub enum SlotAction {
    /// Call the backend and pass the [`super::CallAnswer`] to the slot. At most one call of a slot is in flight.
    Call {
        /// The id to answer with.
        id: CallId,
        /// The call.
        call: BackendCall,
        /// The time after which its outcome is [`BackendError::timeout`].
        timeout: Duration,
    },
    /// A waiter gets a lease. The registry answers the caller, or releases the lease if the caller has disconnected.
    Grant {
        /// The waiter.
        waiter: WaiterId,
        /// Its lease.
        grant: LeaseGrant,
    },
    /// A waiter gets no lease and leaves the queue.
    Refuse {
        /// The waiter.
        waiter: WaiterId,
        /// The reason.
        refusal: AcquireRefusal,
    },
    /// Answers an [`super::Event::Renew`].
    RenewFinished {
        /// The id of the renewal.
        id: RenewId,
        /// The new deadline, or the reason for the refusal.
        result: Result<Deadline, RenewRefusal>,
    },
    /// A lease changed, which its streams report.
    LeaseChanged {
        /// The lease.
        lease: LeaseRef,
        /// The change.
        change: LeaseChange,
    },
    /// The backend has answered whether a released lease was held until then. Its caller asked for that.
    Confirmed {
        /// The lease.
        lease: LeaseRef,
        /// Its answer. Another follows only after [`ReleaseConfirmation::Unknown`].
        result: ReleaseConfirmation,
    },
    /// A hold that was kept without a lease is needed. The driver counts that in a [`super::RetentionStats`].
    RetentionEnded {
        /// True if it serves another lease, false if it is wanted elsewhere.
        is_reused: bool,
    },
}

/// The backend's answer about a released lease.
#[derive(Clone, Debug)]
pub enum ReleaseConfirmation {
    /// The hold was there until the release, and is released or serves other leases.
    Released,
    /// The hold was gone before, or it expired before the backend answered.
    Lost(LossReason),
    /// The backend did not answer. It is asked again until the hold expires.
    Unknown(Arc<BackendError>),
}

/// A backend call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackendCall {
    /// [`crate::Backend::acquire`].
    Acquire(AcquireRequest),
    /// [`crate::Backend::renew`].
    Renew(RenewRequest),
    /// [`crate::Backend::release`].
    Release(ReleaseRequest),
    /// [`crate::Backend::abandon`].
    Abandon(AbandonRequest),
}

/// Why a waiter got no lease.
#[derive(Clone, Debug)]
pub enum AcquireRefusal {
    /// The key is held, and the time to wait has passed.
    Held {
        /// The holder, if known.
        holder: Option<Holder>,
        /// When to ask again, if known.
        retry_in: Option<Duration>,
        /// As [`crate::backend::Busy::is_overdue`].
        is_overdue: bool,
    },
    /// The backend failed. With [`crate::backend::Outcome::Unknown`] the slot makes sure that no hold is left behind.
    Backend(Arc<BackendError>),
    /// The slot is draining.
    Draining(LossReason),
}

/// Why a lease was not renewed.
#[derive(Clone, Debug)]
pub enum RenewRefusal {
    /// It is lost.
    Lost(LossReason),
    /// The slot does not have the lease: it was released, or never existed.
    Unknown,
    /// The backend failed. The lease remains valid until its deadline.
    Backend(Arc<BackendError>),
}

/// A change of a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseChange {
    /// It was extended, and the backend has confirmed it.
    Renewed {
        /// The new deadline.
        deadline: Deadline,
    },
    /// The backend is silent or failing.
    Uncertain,
    /// It is lost. This is the last change of a lease that was not released.
    Lost(LossReason),
}
