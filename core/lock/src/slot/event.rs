//! The inputs of a slot: events and configuration.

use std::{sync::Arc, time::Duration};

use crate::{
    backend::{
        AbandonResponse, AcquireResponse, BackendError, HoldGrant, ReleaseResponse, RemoteWaiter,
        RenewResponse,
    },
    lease::{LeaseKind, LeaseRef, LockMode, QueueOrder, RenewMode},
    name::{HoldId, Owner},
    time::{Instant, Ttl},
};

/// The id of a waiter, assigned by the driver. Ids are unique within the process and increase with
/// each waiter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WaiterId(pub u64);

/// The id of a backend call, assigned by the slot and unique within it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct CallId(pub u64);

/// The id of a renewal request, assigned by the driver and unique within the process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RenewId(pub u64);

/// The settings of a policy that a slot needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SlotConfig {
    /// The order in which waiters are served.
    pub order: QueueOrder,
    /// How long the key stays closed after its holder was lost.
    pub lock_delay: Duration,
    /// How long an idle hold is kept while no other sidecar wants the key.
    pub retain: Duration,
    /// How long an automatically renewed lease may go without activity from its owner before it
    /// ends. `None` means 10 minutes for a lease without `maxHold`, and no limit otherwise.
    pub idle_limit: Option<Duration>,
    /// The backoff between failed attempts.
    pub retry: Backoff,
    /// Whether an exclusive hold serves further leases only if its acquire has announced that
    /// (rule: Announced reuse).
    pub must_announce_reuse: bool,
    /// If set, no hints arrive, and waiters poll by their position in the queue. The first one
    /// starts at this interval, and backs off to `poll_interval`.
    pub min_poll_interval: Option<Duration>,
    /// The limit up to which `poll_interval` grows with the ttl and the time waited, if it does.
    pub max_poll_interval: Option<Duration>,
    /// Whether slow responses make a waiter poll less often, with a queue entry that lasts longer.
    pub paces_polls: bool,
    /// How often a waiting attempt repeats its acquire if no [`SlotEvent::MayBeFree`] arrives.
    pub poll_interval: Duration,
    /// The base timeout of a backend call. See [`SlotConfig::call_timeout_for`].
    pub call_timeout: Duration,
}

/// The upper bound on the timeout of a backend call, however long its ttl is.
pub const MAX_CALL_TIMEOUT: Duration = Duration::from_secs(30);

impl SlotConfig {
    /// Returns the timeout of a backend call for a hold with this `ttl`, after which the call's
    /// outcome is unknown.
    ///
    /// The timeout is at least a fifth of the ttl, so that a longer ttl tolerates a slower server,
    /// and at most half of it. The slot doubles it when it retries a renewal.
    pub fn call_timeout_for(&self, ttl: Ttl) -> Duration {
        let ttl = ttl.as_duration();
        self.call_timeout
            .clamp(ttl / 5, ttl / 2)
            .min(MAX_CALL_TIMEOUT)
    }

    /// Returns the lock delay of a lease of this kind (rule: Semaphores).
    pub(super) const fn lock_delay_for(&self, kind: LeaseKind) -> Duration {
        match kind {
            LeaseKind::Lock | LeaseKind::Permit => self.lock_delay,
            LeaseKind::Gate => Duration::ZERO,
        }
    }
}

/// A bounded exponential backoff, usually with full jitter ([Exponential Backoff And
/// Jitter](https://aws.amazon.com/blogs/architecture/exponential-backoff-and-jitter/)).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Backoff {
    /// The upper bound of the first delay. Values below 1 ms are treated as 1 ms.
    pub initial: Duration,
    /// The value at which the bound stops growing.
    pub max: Duration,
    /// The factor by which the bound grows after each failure, from 1 to 10.
    pub factor: u32,
    /// Whether each delay is chosen at random up to the bound. Otherwise it equals the bound.
    pub is_jittered: bool,
}

/// A caller's request for a lease.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewWaiter {
    /// The id by which later events and actions refer to this waiter.
    pub waiter: WaiterId,
    /// What the lease is for.
    pub kind: LeaseKind,
    /// Whether the lease is exclusive or shared.
    pub mode: LockMode,
    /// How long the lease lasts without a renewal.
    pub ttl: Ttl,
    /// When the waiter times out. For a try-lock, pass `now`; the slot still waits for the
    /// backend's response.
    pub wait_until: Instant,
    /// Who renews the lease.
    pub renew: RenewMode,
    /// The maximum lifetime of the lease, or [`Duration::MAX`] for no limit.
    pub max_hold: Duration,
    /// Whether the owner has an event stream open, during which [`SlotConfig::idle_limit`] does not
    /// apply.
    pub is_attached: bool,
    /// The owner's display name.
    pub owner: Owner,
    /// Whether a hold that is acquired for this waiter may be retained afterwards. See
    /// [`super::RetentionStats`].
    pub may_retain: bool,
    /// Whether to refuse the waiter before `wait_until` if the key is held (rule: Skipping).
    pub skips_if_held: bool,
}

/// An input to [`super::Slot::handle`].
#[derive(Debug)]
pub enum SlotEvent {
    /// A caller requests a lease.
    Acquire(NewWaiter),
    /// A caller disconnected while it was waiting. If the cancellation races with a grant, the
    /// driver releases that lease.
    Cancel(WaiterId),
    /// A caller renews its lease.
    Renew {
        /// The lease to renew.
        lease: LeaseRef,
        /// The id of this request. Exactly one [`super::SlotAction::RenewFinished`] responds to it.
        id: RenewId,
        /// The new ttl, or `None` to keep the current one.
        ttl: Option<Ttl>,
    },
    /// An API request used the lease, which shows that its owner is alive.
    Touch(LeaseRef),
    /// The owner of a lease opened or closed a stream.
    Attach {
        /// The lease that the stream reports on.
        lease: LeaseRef,
        /// Whether a stream is open now.
        is_attached: bool,
    },
    /// The owner of a lease has probably died: either all processes that could own it have exited,
    /// or the connection on which it was granted was reset. The lease ends after one more ttl,
    /// unless a request uses it after `since`.
    Orphaned {
        /// The lease that may have lost its owner.
        lease: LeaseRef,
        /// The latest instant at which the owner can have died.
        since: Instant,
    },
    /// A caller releases its lease.
    Release(LeaseRef),
    /// The owner of a lease is gone, or had to cut its work off. This is a release after which the
    /// lock delay applies, because the owner's last writes may still be in flight.
    ReleaseWithDelay(LeaseRef),
    /// The owner of a lost lease releases it, which shows that it has stopped its work. The key is
    /// no longer reserved for it, and the lock delay starts now unless it has started already.
    ReleaseLost(LeaseRef),
    /// The driver ends a lease early, for example because the lease covers several keys and another
    /// one of them was lost.
    Revoke {
        /// The lease to end.
        lease: LeaseRef,
        /// The reason to report to its owner.
        reason: crate::lease::LossReason,
    },
    /// A backend call completed, failed or timed out.
    CallFinished {
        /// The id from [`super::SlotAction::Call`].
        call: CallId,
        /// The result of the call.
        response: CallResponse,
    },
    /// Another sidecar wants the key.
    Wanted(RemoteWaiter),
    /// The key may be free, so a waiting attempt should retry now.
    MayBeFree,
    /// The backend handed the key over to this slot's queue entry. See
    /// [`crate::backend::BackendEvent::Granted`].
    Granted {
        /// The attempt that owns the queue entry.
        hold: HoldId,
        /// The sequence number of the attempt's last request that the backend had processed.
        sequence: u32,
        /// The hold that the attempt now has.
        granted: HoldGrant,
    },
    /// A backend session ended. Its holds remain at the backend until they expire, but are
    /// unconfirmed until a renewal succeeds.
    SessionLost {
        /// The number of the session, as in [`HoldGrant::session`].
        session: u64,
    },
    /// The connection to the backend was re-established. The server may have restarted and lost the
    /// hold, so the hold is unconfirmed until a renewal succeeds. The driver sends this for
    /// [`crate::backend::BackendEvent::Resync`], and in place of a handover that it withholds. In
    /// both cases a message may have published the attempt's id, so no later handover is trusted.
    Reconnected,
    /// Another sidecar has asked to break a lease, so an exclusive hold serves no further one. A
    /// shared hold is not sealed: its other leases may last for ever, and would keep all new ones
    /// out.
    SealHold,
    /// The hold carries the response to a break, so no call may end it yet (rule: Postponed
    /// releases).
    PostponeRelease {
        /// When a call may end it. This replaces the instant of an earlier event.
        until: Instant,
    },
    /// The instant returned by [`super::Slot::next_wake`] has been reached.
    Tick,
    /// The policy changed. Active leases keep their old configuration until their owners next renew
    /// them.
    Reconfigure(Arc<SlotConfig>),
    /// Refuses all waiters and ends all leases with the given reason. The hold is released as soon
    /// as no owner can still rely on its lease (invariant: Reported expiries are binding).
    Drain(crate::lease::LossReason),
    /// The process is about to exit. This is like [`SlotEvent::Drain`], except that the slot waits
    /// only for notices. The owners may keep running, so the hold is left to expire at the backend
    /// if one of them has no stream, and relies on its reported expiry.
    Shutdown,
}

/// The result of a backend call. The variant must match that of the [`super::BackendCall`].
#[derive(Debug)]
pub enum CallResponse {
    /// The result of [`crate::Backend::acquire`].
    Acquire(Result<AcquireResponse, BackendError>),
    /// The result of [`crate::Backend::renew`].
    Renew(Result<RenewResponse, BackendError>),
    /// The result of [`crate::Backend::release`].
    Release(Result<ReleaseResponse, BackendError>),
    /// The result of [`crate::Backend::abandon`].
    Abandon(Result<AbandonResponse, BackendError>),
}
