//! The actions that a slot returns to its driver.

use std::{sync::Arc, time::Duration};

use super::event::{CallId, RenewId, WaiterId};
use crate::{
    backend::{
        AbandonRequest, AcquireRequest, BackendError, BusyReason, Holder, ReleaseRequest,
        RenewRequest,
    },
    lease::{LeaseGrant, LeaseRef, LossReason},
    time::Deadline,
    token::FencingToken,
};

/// An action for the driver of a slot. The driver must execute actions in the order in which they
/// were appended.
#[derive(Debug)]
pub enum SlotAction {
    /// Call the backend, and pass the result back in [`super::SlotEvent::CallFinished`]. A slot has
    /// at most one call in flight.
    Call {
        /// The id to pass back with the result.
        id: CallId,
        /// The backend method to call, with its request.
        call: BackendCall,
        /// How long to wait for the response before reporting [`BackendError::timeout`].
        timeout: Duration,
    },
    /// A waiter was granted a lease. The driver responds to the caller, or releases the lease if
    /// the caller has disconnected.
    Grant {
        /// The waiter, which has left the queue.
        waiter: WaiterId,
        /// The new lease.
        grant: LeaseGrant,
    },
    /// A waiter was removed from the queue without a lease.
    Refuse {
        /// The waiter to respond to.
        waiter: WaiterId,
        /// Why it was refused.
        refusal: AcquireRefusal,
    },
    /// The response to a [`super::SlotEvent::Renew`].
    RenewFinished {
        /// The id from the renewal request.
        id: RenewId,
        /// The lease's new deadline, or the reason why it was not renewed.
        result: Result<Deadline, RenewRefusal>,
    },
    /// The state of a lease changed. The driver reports this on the lease's streams.
    LeaseChanged {
        /// The affected lease.
        lease: LeaseRef,
        /// What happened to it.
        change: LeaseChange,
    },
    /// A retained hold is needed again, locally or by another sidecar. The driver records this in
    /// its [`super::RetentionStats`].
    RetentionEnded {
        /// `true` if the hold serves another local lease, `false` if another sidecar wants the key.
        is_reused: bool,
    },
}

/// A backend method to call, with its request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackendCall {
    /// Calls [`crate::Backend::acquire`].
    Acquire(AcquireRequest),
    /// Calls [`crate::Backend::renew`].
    Renew(RenewRequest),
    /// Calls [`crate::Backend::release`].
    Release(ReleaseRequest),
    /// Calls [`crate::Backend::abandon`].
    Abandon(AbandonRequest),
}

/// The reason why a waiter was not granted a lease.
#[derive(Clone, Debug)]
pub enum AcquireRefusal {
    /// The key was still unavailable when the waiter timed out, or the waiter skips a held key.
    Busy {
        /// Why the key was not granted. A recovery pause is a [`Self::Backend`] error instead.
        reason: BusyReason,
        /// The hold that conflicts with the waiter, if there is one.
        holder: Option<Holder>,
        /// The token of the conflicting lease, if it is one of this slot. The holder's own token
        /// does not tell which of a hold's leases is the current one.
        lease_token: Option<FencingToken>,
        /// How long to wait before retrying, if known.
        retry_in: Option<Duration>,
    },
    /// The backend call failed. If its outcome is [`crate::backend::CallOutcome::Unknown`], the
    /// slot ensures that no hold is left behind.
    Backend(Arc<BackendError>),
    /// The slot is draining.
    Draining(LossReason),
}

/// The reason why a lease was not renewed.
#[derive(Clone, Debug)]
pub enum RenewRefusal {
    /// The lease has been lost.
    Lost(LossReason),
    /// The slot does not have the lease: it was released, or never existed.
    Unknown,
    /// The backend call failed. The lease remains valid until its deadline.
    Backend(Arc<BackendError>),
}

/// A change in the state of a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseChange {
    /// The lease was extended, and the hold at the backend covers the new deadline.
    Renewed {
        /// The new deadline.
        deadline: Deadline,
    },
    /// A renewal failed or the backend session ended. The lease remains valid until its deadline.
    Uncertain,
    /// The lease is lost. No further changes follow.
    Lost(LossReason),
}
