//! The events that a slot processes.

use std::{sync::Arc, time::Duration};

use crate::{
    backend::{
        AbandonResponse, AcquireResponse, BackendError, HoldGrant, ReleaseResponse, RemoteWaiter,
        RenewResponse,
    },
    lease::{LeaseRef, LockMode, QueueOrder, RenewMode},
    name::{HoldId, Owner},
    time::{Instant, Ttl},
};

/// The id of a waiter. The registry assigns it; it is unique in the process and increases with each waiter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WaiterId(pub u64);

/// The id of a backend call. The slot assigns it; it is unique within the slot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct CallId(pub u64);

/// The id of a renewal request. The registry assigns it; it is unique in the process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RenewId(pub u64);

/// The part of a policy that a slot applies.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SlotConfig {
    /// The order in which waiters are served.
    pub order: QueueOrder,
    /// The time after the loss of a holder for which the key is not granted.
    pub lock_delay: Duration,
    /// How long an idle hold is kept while no other sidecar wants the key.
    pub retain: Duration,
    /// How long an auto-renewed lease is renewed without a sign of its owner's life; `None` for 10 minutes if the lease
    /// has no `maxHold`, and no limit otherwise.
    pub idle: Option<Duration>,
    /// The backoff between failed attempts.
    pub retry: Backoff,
    /// How often to ask again for a place in the queue if no [`SlotEvent::MayBeFree`] arrives.
    pub poll_interval: Duration,
    /// The timeout of a backend call, after which its outcome is unknown. Never more than half of the call's ttl.
    pub call_timeout: Duration,
}

/// A bounded exponential backoff, usually with full jitter
/// ([Exponential Backoff And Jitter](https://aws.amazon.com/blogs/architecture/exponential-backoff-and-jitter/)).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Backoff {
    /// The bound of the first delay, at least a millisecond.
    pub initial: Duration,
    /// The largest bound.
    pub max: Duration,
    /// The factor by which the bound grows, 1 to 10.
    pub factor: u32,
    /// Whether a delay is random between zero and the bound; otherwise it equals the bound.
    pub is_jittered: bool,
}

/// A caller asks for a lease.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewWaiter {
    /// The waiter.
    pub waiter: WaiterId,
    /// Exclusive or shared.
    pub mode: LockMode,
    /// The lease's ttl.
    pub ttl: Ttl,
    /// Until when it may queue; `now` for a try-lock, which still waits for the answer of the backend.
    pub wait_until: Instant,
    /// The party that renews the lease.
    pub renew: RenewMode,
    /// The hard cap on the lease's life; [`Duration::MAX`] for none.
    pub max_hold: Duration,
    /// Whether the owner keeps a stream open, so that the idle limit does not apply.
    pub is_attached: bool,
    /// The owner's display name.
    pub owner: Owner,
    /// Whether a hold that is acquired for it may be kept afterwards: see [`super::RetentionStats`].
    pub may_retain: bool,
}

/// The events that a slot processes.
#[derive(Debug)]
pub enum SlotEvent {
    /// A caller asks for a lease.
    Acquire(NewWaiter),
    /// A caller disconnected before it was answered. If a grant was sent at the same time, the registry releases it.
    Cancel(WaiterId),
    /// A caller renews its lease, with a new ttl if it names one.
    Renew {
        /// The lease.
        lease: LeaseRef,
        /// The request, answered by one [`super::Action::RenewFinished`].
        id: RenewId,
        /// The new ttl.
        ttl: Option<Ttl>,
    },
    /// A call used the lease, which shows that its owner is alive.
    Touch(LeaseRef),
    /// A stream of the lease's owner was opened or closed.
    Attach {
        /// The lease.
        lease: LeaseRef,
        /// Whether a stream is open now.
        is_attached: bool,
    },
    /// The lease's owner has probably died: no process that may own it has run since `since`, or the connection that it
    /// was granted on was reset. If no call has used the lease after that instant, and none does, it ends after its ttl.
    Orphaned {
        /// The lease.
        lease: LeaseRef,
        /// The latest instant at which the owner can have died.
        since: Instant,
    },
    /// A caller releases its lease.
    Release {
        /// The lease.
        lease: LeaseRef,
        /// Whether to ask the backend if the hold was still there, and to report its answer.
        confirm: bool,
    },
    /// The registry ends a lease for a reason of its own.
    Revoke {
        /// The lease.
        lease: LeaseRef,
        /// The reason.
        reason: crate::lease::LossReason,
    },
    /// A backend call ended.
    CallFinished {
        /// The id of the call.
        call: CallId,
        /// Its outcome.
        response: CallResponse,
    },
    /// Another sidecar wants the key.
    Wanted(RemoteWaiter),
    /// The key may be free: ask again. Also sent for [`crate::backend::BackendEvent::Resync`].
    MayBeFree,
    /// The backend granted the key to the slot's place in the queue ([`crate::backend::BackendEvent::Granted`]).
    Granted {
        /// The attempt that has the place.
        hold: HoldId,
        /// The last of its requests that the backend had answered.
        sequence: u32,
        /// The grant.
        granted: HoldGrant,
    },
    /// A backend session ended. Its holds remain at the backend until they expire, and a renewal must confirm them.
    SessionLost {
        /// The number of the session.
        session: u64,
    },
    /// The backend was reconnected. The server may have restarted and lost the hold, so a renewal must confirm it
    /// before it serves another lease.
    Reconnected,
    /// The instant of [`super::Slot::next_wake`] has arrived.
    Tick,
    /// The policy changed. Running leases keep their terms until their next renewal.
    Reconfigure(Arc<SlotConfig>),
    /// Stop serving: refuse waiters and end all leases with the reason. The hold is released once the latest expiry
    /// that an owner received has passed (law 13), or at once if there is none.
    Drain(crate::lease::LossReason),
    /// The process ends: like [`SlotEvent::Drain`], but without time to wait.
    Shutdown(ShutdownMode),
}

/// How to leave a hold when the sidecar ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShutdownMode {
    /// The owners have ended, or a second holder costs work only: release it at once, unless a lock delay applies.
    Release,
    /// The owners keep running. Leases on a stream are reported `lost` and released. The others, and those with a
    /// longer notice, are left to expire at the backend, because their owners rely on the expiry that they received.
    Expire,
}

/// The outcome of a backend call. The variant matches the call.
#[derive(Debug)]
pub enum CallResponse {
    /// The answer to an acquire.
    Acquire(Result<AcquireResponse, BackendError>),
    /// The answer to a renewal.
    Renew(Result<RenewResponse, BackendError>),
    /// The answer to a release.
    Release(Result<ReleaseResponse, BackendError>),
    /// The answer to an abandonment.
    Abandon(Result<AbandonResponse, BackendError>),
}
