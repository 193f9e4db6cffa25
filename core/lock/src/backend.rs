//! The contract of a backend: one trait for all of them.
//!
//! The contract fits very different servers: a script in Redis, a majority of Redis nodes, a session lock or a row in
//! Postgres, a [record](crate::record) in every server that
//! compares and swaps. They share the *attempt*: named by a [`HoldId`], it is requested, may wait in a
//! queue, becomes a hold, is renewed, and is released.
//!
//! # Rules for every method
//! * **Idempotent by [`HoldId`].** Repeating a call with the same id has the same outcome, so that a lost answer can be
//!   read back by a retry. An acquire of a hold that is already held extends it by `ttl` from now and returns the token
//!   that it was first granted with.
//! * **An error says whether the call may have taken effect** ([`BackendError::outcome`]). When in doubt it is
//!   [`CallOutcome::Unknown`].
//! * **Cancel safety:** dropping a future leaves the outcome unknown, but never the backend in a state that a later
//!   call cannot repair. The caller applies the timeout.
//! * **No retries inside**, except to read back an outcome or to follow a redirect: the caller retries, because only it
//!   knows which requests are still wanted.
//! * Every call is one round trip where the server allows it; `docs/development/servers.md` states the number.

use std::{future::Future, pin::Pin, sync::Arc, time::Duration};

use async_trait::async_trait;

pub use crate::profile::{BackendProfile, SafetyClass};
pub use error::{BackendError, CallOutcome, ErrorCategory, RetryAdvice};

use crate::{
    lease::{LockMode, QueueOrder},
    name::{HoldId, Key, Owner},
    time::Ttl,
    token::{BackendToken, FencingToken},
};

mod error;

/// A lock service, bound to one scope (namespace and policy, or prefix) that separates its keys from those of others.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    /// The backend's properties. They are constant.
    fn profile(&self) -> BackendProfile;

    /// Requests a hold.
    ///
    /// Granted if no hold of another id conflicts (by [`LockMode::is_compatible`]), the lock delay of a lost holder has
    /// passed and, under [`QueueOrder::Fifo`], no older place in the queue conflicts. Otherwise busy. With
    /// [`AcquireRequest::queue_entry`], a busy attempt then has a place in the queue (an existing place is kept, or is given
    /// the new age), the holder's sidecar receives [`BackendEvent::Wanted`], and this sidecar receives
    /// [`BackendEvent::MayBeFree`] when it should ask again. Without it, the attempt gives up any place that it had.
    ///
    /// The grant's token is larger than every token granted before it for this key, also across restarts, expiry and
    /// loss of the server's memory (as far as [`SafetyClass`] promises).
    async fn acquire(&self, request: &AcquireRequest) -> Result<AcquireResponse, BackendError>;

    /// Extends a hold to `ttl` from now if it still belongs to this id, and otherwise answers [`RenewResponse::NotOwner`]. It
    /// never acquires a free key, because a hold that ended stays ended.
    async fn renew(&self, request: &RenewRequest) -> Result<RenewResponse, BackendError>;

    /// Releases a hold (compare-and-delete by id), notifies the next waiter in the queue, and makes the attempt
    /// [`ReleaseRequest::next`], in the same round trip where the server allows it.
    async fn release(&self, request: &ReleaseRequest) -> Result<ReleaseResponse, BackendError>;

    /// Removes what an attempt may have left at the backend: a hold whose grant was not confirmed, or a place in the
    /// queue.
    ///
    /// [`AbandonResponse::Settled`] promises more than that neither exists now: *no earlier call of this id that is still in
    /// flight can take effect later* (because of a tombstone, the order of one connection, or the end of a session). A
    /// backend that cannot promise this answers [`AbandonResponse::Unsettled`], and is asked again until the ttl has passed.
    async fn abandon(&self, request: &AbandonRequest) -> Result<AbandonResponse, BackendError>;

    /// Reads the holders of a key and the number of waiters, as the backend knows them.
    async fn inspect(&self, key: &Key) -> Result<KeyInspection, BackendError>;

    /// Checks that `token` is at least the highest that was ever presented here for `key`, and remembers the highest,
    /// in one atomic step that all sidecars of the scope share.
    async fn fence(&self, key: &Key, token: FencingToken) -> Result<FenceResult, BackendError>;

    /// Answers the mark of a key, if it has one whose time has not passed. The answer reflects every mark that was answered before.
    ///
    /// With `new`, it first writes that mark, in one atomic step with the check that [`NewMark::hold`] still holds the key. So the
    /// next holder sees the mark, or the mark is never written. No other call reads or changes marks.
    async fn mark(&self, key: &Key, new: Option<NewMark>) -> Result<Option<Mark>, BackendError>;

    /// Checks the server and its configuration. Returns what is unsafe there, or an error if the server cannot be
    /// reached. Called at start, after a reconnect and periodically. While a fatal finding persists, `acquire` fails
    /// with [`ErrorCategory::Unsafe`].
    async fn check(&self) -> Result<Vec<Finding>, BackendError>;

    /// Applies the policy's new default and longest ttl. Existing holds and calls in flight keep theirs. The default
    /// does nothing, for backends that derive nothing from these times.
    fn set_ttls(&self, ttl: Ttl, max_ttl: Ttl) {
        let _ = (ttl, max_ttl);
    }

    /// Closes its connections, because the sidecar has had no use for it for a while. What it has learned about the server stays, and
    /// the next call connects again with all checks of a start. The caller drops [`Backend::run`] until then.
    ///
    /// Returns false, and closes nothing, if it must stay connected or has background work to finish.
    fn disconnect(&self) -> bool {
        false
    }

    /// Runs the background work of the backend (subscriptions, keepalives, reconnects) and sends its events to
    /// `events`. It ends only when it is dropped, which is safe at any time. Without it, waiters depend on the slow
    /// poll alone.
    fn run(
        self: Arc<Self>,
        events: Arc<dyn EventHandler>,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>>;
}

/// Requests a hold.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AcquireRequest {
    /// The key to lock.
    pub key: Key,
    /// The id of the attempt.
    pub hold: HoldId,
    /// Exclusive or shared.
    pub mode: LockMode,
    /// How long the server keeps the hold if it is not renewed.
    pub ttl: Ttl,
    /// Whether older places in the queue go first.
    pub order: QueueOrder,
    /// The place to take if the key is not free; `None` if the attempt does not queue.
    pub queue_entry: Option<QueueEntry>,
    /// The time after the loss of a holder for which the key is not granted. A holder is lost if its hold ended by
    /// expiry or a broken session, not by release. The time counts from the expiry, or, if the server does not know it,
    /// from when the end was first seen.
    pub lock_delay: Duration,
    /// The display name of the requester.
    pub owner: Owner,
    /// Whether its sidecar may keep the hold for a while without a lease. The backend shows that to others, see
    /// [`Holder::may_be_idle`].
    pub may_idle: bool,
}

/// A place in the queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueueEntry {
    /// How long the caller has waited so far. The queue is ordered by the server's clock less this age, so that a place
    /// that is requested late still counts from the caller's arrival. A backend whose queue cannot be backdated uses
    /// the order of the requests, and its page in `docs/backends` says so.
    pub age: Duration,
    /// How long the place lasts without another request: the place of a dead sidecar must not block the queue.
    pub ttl: Duration,
    /// The number of this request among those of the attempt, for [`BackendEvent::Granted`].
    pub sequence: u32,
}

/// The answer to an acquire.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AcquireResponse {
    /// The hold belongs to this attempt. Its ttl counts from the instant before the request.
    Granted(HoldGrant),
    /// Another hold, or an older place in the queue, conflicts.
    Busy(BusyInfo),
}

/// A hold that was granted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HoldGrant {
    /// Its token.
    pub token: BackendToken,
    /// The key's last token before this one, if the backend reports it. It shows whether another sidecar held the key since this
    /// one did.
    pub previous: Option<BackendToken>,
    /// The session that the hold belongs to, or 0 if the backend has no sessions. See [`BackendEvent::SessionLost`].
    pub session: u64,
    /// How long the server keeps the hold, counted from the instant before the request; `None` means the request's ttl.
    /// A backend whose holds share a lease sets it, because the lease may be older than the request.
    pub valid_for: Option<Duration>,
    /// The oldest other waiter that this hold blocks.
    pub wanted: Option<RemoteWaiter>,
}

/// The key is not free.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BusyInfo {
    /// The holder, if there is one: the key may also be free and reserved for the head of the queue, or in its lock
    /// delay.
    pub holder: Option<Holder>,
    /// The number of places ahead, if the backend knows it.
    pub ahead: Option<u32>,
    /// When to ask again at the latest (the holder's ttl, the end of the lock delay), if known.
    pub retry_in: Option<Duration>,
    /// Whether all that blocks the attempt has expired by the wall clocks, while this process has not yet observed it for long
    /// enough. A hint that the key is free after `retry_in`; always false where the server ends holds.
    pub is_overdue: bool,
}

/// A holder as the backend reports it. Its times come from the server's clock and are good for display and retry hints
/// only.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Holder {
    /// Its display name.
    pub owner: Owner,
    /// Its mode.
    pub mode: LockMode,
    /// Its token, if the backend shows it.
    pub token: Option<BackendToken>,
    /// How long it has held the key, by the server's clock.
    pub held_for: Option<Duration>,
    /// The time until its hold ends if it is not renewed.
    pub expires_in: Option<Duration>,
    /// Whether its sidecar may keep the hold without a lease. It releases such a hold as soon as another sidecar waits.
    pub may_be_idle: bool,
}

/// Another sidecar wants the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RemoteWaiter {
    /// The mode that it asks for.
    pub mode: LockMode,
    /// How long it has been waiting.
    pub age: Duration,
}

/// Extends a hold.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RenewRequest {
    /// The locked key.
    pub key: Key,
    /// The id of the hold.
    pub hold: HoldId,
    /// Its mode.
    pub mode: LockMode,
    /// Its token.
    pub token: BackendToken,
    /// The new ttl, from now.
    pub ttl: Ttl,
    /// The display name of the current owner.
    pub owner: Owner,
    /// Whether the hold gets a new token, larger than all that were granted for the key before. A shared hold needs one
    /// before it serves a new lease, because other sidecars may have acquired shared holds in the meantime.
    pub needs_new_token: bool,
    /// Whether the server must look at this very hold. A renewal that all holds share does not show that one was deleted.
    pub is_confirming: bool,
}

/// The answer to a renewal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RenewResponse {
    /// Extended by the request's ttl from the instant before the request.
    Extended {
        /// The oldest other waiter that this hold blocks.
        wanted: Option<RemoteWaiter>,
        /// The new token, present exactly if [`RenewRequest::needs_new_token`] is set.
        token: Option<BackendToken>,
        /// As [`Granted::valid_for`].
        valid_for: Option<Duration>,
    },
    /// The hold does not belong to this id, or no longer does.
    NotOwner,
}

/// Releases a hold.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReleaseRequest {
    /// The locked key.
    pub key: Key,
    /// The id of the hold.
    pub hold: HoldId,
    /// Its mode.
    pub mode: LockMode,
    /// Its token.
    pub token: BackendToken,
    /// An attempt to make in the same step, after the release, for the next local waiter. It is used where that waiter
    /// must not overtake a remote one.
    pub next: Option<AcquireRequest>,
    /// How long the key stays closed, for the rest of a `minHold`. Other calls see a holder for that time, which no call renews and
    /// no lock delay follows. It is zero for a shared hold, and if there is a `next`.
    pub remaining_min_hold: Duration,
}

/// The answer to a release.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReleaseResponse {
    /// Whether the hold still belonged to this id. It may be wrong if the call was repeated, so no answer to an owner depends on it.
    pub was_owner: bool,
    /// The answer to [`ReleaseRequest::next`]. It may be missing if the server had no room for that.
    pub next: Option<AcquireResponse>,
}

/// Removes what an attempt may have left at the backend.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AbandonRequest {
    /// The key that the attempt was for.
    pub key: Key,
    /// The id of the attempt.
    pub hold: HoldId,
    /// Its mode.
    pub mode: LockMode,
    /// The ttl that it asked for. No effect of the attempt outlasts it.
    pub ttl: Ttl,
}

/// The answer to an abandonment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AbandonResponse {
    /// Neither a hold nor a place exists, and no call in flight can create one.
    Settled,
    /// Neither exists now, but a call in flight may still take effect.
    Unsettled,
}

/// The state of a key at the backend.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyInspection {
    /// Its holders: none, one, or several in shared mode.
    pub holders: Vec<Holder>,
    /// The number of waiting sidecars.
    pub waiters: u32,
}

/// The result of a fencing check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FenceResult {
    /// No larger token was presented before. This one is remembered.
    Newest,
    /// A larger one was presented before.
    Stale {
        /// The largest token presented so far.
        highest: FencingToken,
    },
}

/// Asks for a [`Mark`] to be written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NewMark {
    /// The exclusive hold under which the run took place.
    pub hold: HoldId,
    /// The token of the run.
    pub token: FencingToken,
    /// How long the mark counts.
    pub keep: Duration,
}

/// The note that the run which a key names is done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mark {
    /// The token of the run.
    pub token: FencingToken,
    /// How long ago it was written. For display only.
    pub age: Duration,
}

/// A property of the server or its configuration that its users must know of.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// The reason of the condition, in `CamelCase`, such as `EvictionUnsafe`.
    pub reason: &'static str,
    /// Whether the backend grants no lock while the finding persists.
    pub is_fatal: bool,
    /// The finding and its remedy, in a sentence without secrets.
    pub message: String,
}

/// An event that a backend sends on its own. Events are hints that may be lost, late or spurious, so callers rely on
/// the slow poll alone. Only [`BackendEvent::SessionLost`] is always true and never lost.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackendEvent {
    /// Another sidecar waits for a key that this sidecar holds.
    Wanted {
        /// The key.
        key: Key,
        /// The waiter.
        wanted: RemoteWaiter,
    },
    /// A key for which this sidecar has a place in the queue may be free now: ask again.
    MayBeFree {
        /// The key.
        key: Key,
    },
    /// When a key became free, the backend granted it to this sidecar's exclusive place in the queue. The ttl is that of
    /// `request` and counts from the instant before it. If the event is lost, the next request
    /// of the attempt answers [`AcquireResponse::Granted`].
    Granted {
        /// The key.
        key: Key,
        /// The attempt.
        hold: HoldId,
        /// The last of its requests that the backend had answered, as in [`QueueEntry::sequence`].
        sequence: u32,
        /// The grant.
        granted: HoldGrant,
    },
    /// Hints may have been lost because a subscription was interrupted: every slot asks again.
    Resync,
    /// A session ended. The holds that were granted in it remain at the backend until they expire, because the end of a
    /// session frees nothing early (law 11). A renewal must confirm that they still belong to this sidecar.
    SessionLost {
        /// The number of the session, as in [`Granted::session`].
        session: u64,
    },
}

/// Receives the events of a backend.
pub trait EventHandler: Send + Sync + 'static {
    /// Takes an event without blocking. When its queue is full it may replace hints by one [`BackendEvent::Resync`],
    /// but it never drops a [`BackendEvent::SessionLost`].
    fn notify(&self, event: BackendEvent);
}
