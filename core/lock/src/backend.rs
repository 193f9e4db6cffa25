//! The [`Backend`] trait, which every lock server is accessed through, and its message types.
//!
//! The implementations differ widely: scripts in Redis, a majority of Redis nodes, rows in
//! Postgres, or a [record](crate::record) in any store that supports compare-and-swap. What they
//! have in common is the *attempt*. An attempt is identified by a [`HoldId`]. It is requested, may
//! wait in a queue, becomes a hold, and is then renewed and released.
//!
//! # Rules for every method
//! * **Calls are idempotent per [`HoldId`].** Repeating a call with the same id has the same
//!   outcome, so a retry can recover a lost response. Acquiring a hold that the attempt already has
//!   extends it to `ttl` from now, and returns its original token. The exception is a server that
//!   may have lost a later grant: it refuses during its recovery pause, and may then issue a new
//!   token. For a shared hold, it may also issue one in case of doubt.
//! * **A call for an exclusive hold names its grant.** A server that has lost a hold can grant the
//!   same id again, for example to a queue entry that a replica still has. So a renewal, a release
//!   or a change of a mark takes effect only if its token matches too. Shared holds and the nodes
//!   of a quorum are exempt: their stored tokens may differ from the caller's, and they get no
//!   handover. Postgres compares only the token's millisecond, because it skips to a later one
//!   whenever it may have lost a hold.
//! * **Errors state whether the call may have taken effect** ([`BackendError::outcome`]). If the
//!   backend cannot tell, the outcome is [`CallOutcome::Unknown`].
//! * **Calls can be cancelled.** Dropping a future leaves the outcome unknown, but never leaves the
//!   backend in a state that a later call cannot repair. Timeouts are applied by the caller.
//! * **Backends do not retry**, except to determine an outcome or to follow a redirect. Retries are
//!   up to the caller, because only it knows which requests are still needed.
//! * **Each call takes one round trip** where the server allows it. `docs/development/servers.md`
//!   lists the actual numbers.

use std::{future::Future, pin::Pin, sync::Arc, time::Duration};

use async_trait::async_trait;

pub use crate::profile::{BackendProfile, SafetyClass};
pub use error::{BackendError, CallOutcome, ErrorCategory, RetryAdvice};
pub use list::{KeyPage, ListedKey};
pub use reason::{BusyReason, Vacancy};

use crate::{
    breaks::{BreakWrite, BreakableHold},
    lease::{LockMode, QueueOrder},
    mark::{ListedMark, Mark, MarkRequest, MarkResponse},
    name::{HoldId, Key, KeyPrefix, Occurrence, Owner},
    time::{Instant, Ttl},
    token::BackendToken,
};

mod error;
mod list;
mod reason;
pub mod status_reasons;

/// A client of a lock server. Each instance is bound to one scope (a namespace and policy, or a
/// custom prefix), which separates its keys from those of other policies.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Returns the backend's properties, which never change.
    fn profile(&self) -> BackendProfile;

    /// Returns the profile's class, or a weaker one once the server has turned out to have that.
    fn safety_class(&self) -> SafetyClass {
        self.profile().class
    }

    /// Requests a hold.
    ///
    /// The hold is granted if all of the following are true:
    /// * No hold with another id conflicts (see [`LockMode::is_compatible`]).
    /// * The lock delay of any lost holder has passed.
    /// * Under [`QueueOrder::Fifo`], no older queue entry conflicts.
    ///
    /// Otherwise the response is [`AcquireResponse::Busy`]. If [`AcquireRequest::queue_entry`] is
    /// set, the attempt is then queued; an existing entry is kept, or updated to the new age. The
    /// holder's sidecar receives [`BackendEvent::Wanted`], and this sidecar receives
    /// [`BackendEvent::MayBeFree`] when it should retry. If `queue_entry` is `None`, any existing
    /// queue entry of the attempt is removed.
    ///
    /// The granted token is larger than all earlier tokens of this key, even across restarts and
    /// expiry. After a loss of the server's data, that depends on a clock, which
    /// [tokens keep to](crate::token). `docs/guarantees.md` lists the cases in which tokens
    /// decrease or repeat.
    async fn acquire(&self, request: &AcquireRequest) -> Result<AcquireResponse, BackendError>;

    /// Extends a hold to `ttl` from now, or returns [`RenewResponse::NotOwner`] if this id no
    /// longer has it. A renewal never acquires a free key: a hold that has ended cannot be revived.
    async fn renew(&self, request: &RenewRequest) -> Result<RenewResponse, BackendError>;

    /// Releases a hold if it still belongs to this id, notifies the next waiter in the queue, and
    /// then performs the acquire in [`ReleaseRequest::next`]. All of this takes one round trip
    /// where the server allows it.
    async fn release(&self, request: &ReleaseRequest) -> Result<ReleaseResponse, BackendError>;

    /// Removes whatever an attempt may have left at the backend: a queue entry, or a hold that the
    /// sidecar may not know about.
    ///
    /// [`AbandonResponse::Settled`] also guarantees that *no earlier call with this id can take
    /// effect later*, unless the server loses data. A backend can ensure this with a tombstone,
    /// through the ordering of one connection, or by ending a session. A backend that cannot ensure
    /// it returns [`AbandonResponse::Unsettled`], and the caller retries until any late effect must
    /// have expired.
    async fn abandon(&self, request: &AbandonRequest) -> Result<AbandonResponse, BackendError>;

    /// Returns the holders of a key, the number of its waiters, and whatever else would keep it
    /// from being granted.
    async fn inspect(&self, key: &Key) -> Result<KeyInspection, BackendError>;

    /// Returns a page of the keys that start with `prefix` and may be held, each with its state:
    /// the first page, or the one at a [`KeyPage::next_cursor`] for the same prefix. A call writes
    /// nothing, does a bounded amount of work, and takes at most three round trips.
    ///
    /// A key that is held from the first call to the last is on at least one page. If that is no
    /// longer certain, the call fails with [`BackendError::stale_cursor`].
    async fn list_keys(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<KeyInspection>, BackendError>;

    /// Like [`Self::list_keys`], for the keys that have a [mark](crate::mark) with an occurrence
    /// that has not expired.
    async fn list_marks(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<ListedMark>, BackendError>;

    /// Returns the key's [mark](crate::mark), which says whether `occurrence` is done. Returns
    /// `None` if the key has no mark, or if all of its occurrences have expired. The result
    /// reflects every change that has been applied.
    ///
    /// The call writes nothing, and starts no other work. An inspection passes no occurrence.
    async fn read_mark(
        &self,
        key: &Key,
        occurrence: Option<&Occurrence>,
    ) -> Result<Option<Mark>, BackendError>;

    /// Changes the key's mark, atomically with a check that [`MarkRequest::hold`] holds the key
    /// exclusively. Therefore either the next holder sees the change, or it never takes effect. No
    /// other method changes marks.
    ///
    /// If a request that added an occurrence is repeated after its hold has ended, the response is
    /// still [`MarkResponse::Applied`] as long as that run is the mark's newest.
    async fn change_mark(&self, request: &MarkRequest) -> Result<MarkResponse, BackendError>;

    /// Returns the key's holds with their [break notes](crate::breaks).
    ///
    /// If the server does not expire holds itself, this removes those that have expired, as an
    /// acquire with `lock_delay` would, or after their own lock delay if that is longer.
    /// Otherwise every new process would have to wait for their ttl again.
    async fn read_breaks(
        &self,
        key: &Key,
        lock_delay: Duration,
    ) -> Result<Vec<BreakableHold>, BackendError>;

    /// Replaces the note of a hold. Does nothing if the hold has ended, or if its note has the same
    /// revision or a later one. The write neither extends nor shortens the hold.
    ///
    /// While the note is a request, the hold's sidecar receives [`BackendEvent::BreakRequested`]:
    /// at the latest from a renewal within the hold's ttl, and then from each further one.
    async fn write_break(&self, write: &BreakWrite) -> Result<(), BackendError>;

    /// Checks that the clocks by which marks and `minHold` end can be trusted, as of the last call.
    /// The default suits servers that compare these times with their own clock.
    ///
    /// # Errors
    /// Fails with [`ErrorCategory::Unsafe`] if they cannot.
    fn check_wall_clocks(&self) -> Result<(), BackendError> {
        Ok(())
    }

    /// Checks the server's configuration, and returns the problems found. Fails if the server is
    /// unreachable.
    ///
    /// This is called at startup, after a reconnect, and periodically. While a fatal finding
    /// persists, nothing is granted. `acquire` then fails with [`ErrorCategory::Unsafe`], unless
    /// the finding is a [recovery pause](Finding::recovering).
    async fn check(&self) -> Result<Vec<Finding>, BackendError>;

    /// Returns the longest ttl that a later recovery pause already covers, as of the last
    /// inspection. A longer hold would lengthen that pause. Only a backend that must not do so, and
    /// whose server records its ttls, returns a value.
    fn covered_ttl(&self) -> Option<Duration> {
        None
    }

    /// Applies a change to the policy's default and maximum ttl. Existing holds and calls in flight
    /// are not affected. The default implementation does nothing, which suits backends that do not
    /// depend on these values.
    fn set_ttls(&self, ttl: Ttl, max_ttl: Ttl) {
        let _ = (ttl, max_ttl);
    }

    /// Closes the backend's connections, because the sidecar has not used it for a while. The
    /// backend keeps what it has learned about the server. The next call reconnects, and repeats
    /// all startup checks. Until then, the caller drops the future of [`Backend::run`].
    ///
    /// Returns `false` without closing anything if the backend must stay connected or has
    /// background work to finish.
    fn disconnect(&self) -> bool {
        false
    }

    /// Runs the backend's background work (subscriptions, keepalives and reconnects), and sends its
    /// events to `events`.
    ///
    /// The future never completes, and can safely be dropped at any time. While it is not running,
    /// waiters have to rely on polling.
    fn run(
        self: Arc<Self>,
        events: Arc<dyn EventHandler>,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>>;
}

/// The request for [`Backend::acquire`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AcquireRequest {
    /// The key to lock.
    pub key: Key,
    /// The id of the attempt.
    pub hold: HoldId,
    /// Whether the hold is exclusive or shared.
    pub mode: LockMode,
    /// How long the server keeps the hold if it is not renewed.
    pub ttl: Ttl,
    /// Whether older queue entries take precedence.
    pub order: QueueOrder,
    /// The queue entry to create or refresh if the key is busy, or `None` to not queue.
    pub queue_entry: Option<QueueEntry>,
    /// How long the key stays closed after a holder was lost, meaning that its hold ended by expiry
    /// or a broken session instead of a release. The delay counts from the expiry or, if the server
    /// does not know that time, from when the loss was first observed.
    pub lock_delay: Duration,
    /// The display name of the requester.
    pub owner: Owner,
    /// Whether the sidecar may retain the hold without a lease. Other sidecars see this as
    /// [`Holder::may_be_idle`].
    pub may_idle: bool,
    /// Whether the sidecar expects the hold to serve further leases, and so has to learn of remote
    /// waiters at once. See [`BackendProfile::notifies_every_holder`].
    pub may_reuse: bool,
}

/// An attempt's entry in the backend's queue for a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueueEntry {
    /// How long the caller has waited so far. The queue is ordered by the server's time minus this
    /// age, so an entry that is created late still counts from the caller's arrival. A backend that
    /// cannot backdate entries uses the order of the requests instead, and says so on its page in
    /// `docs/backends`.
    pub age: Duration,
    /// How long the entry lasts unless it is refreshed, so that a dead sidecar cannot block the
    /// queue.
    pub ttl: Duration,
    /// The sequence number of this request within the attempt. [`BackendEvent::Granted`] echoes it.
    pub sequence: u32,
    /// Whether the backend may grant the key to this entry without a further request.
    pub accepts_handover: bool,
}

/// The response to [`Backend::acquire`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AcquireResponse {
    /// The attempt now has the hold. Its ttl counts from just before the request was sent.
    Granted(HoldGrant),
    /// The key is unavailable, for example because of another hold or an older queue entry.
    Busy(BusyInfo),
}

/// The details of a granted hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HoldGrant {
    /// The token that the backend assigned to the hold.
    pub token: BackendToken,
    /// The key's previous token, if the backend reports it. It shows whether another sidecar has
    /// held the key since this one last did.
    pub previous: Option<BackendToken>,
    /// The session that the hold belongs to, or 0 if the backend has no sessions. See
    /// [`BackendEvent::SessionLost`].
    pub session: u64,
    /// How long the server keeps the hold, counted from just before the request was sent. `None`
    /// means the requested ttl. A backend sets this if the hold may last less than that, for
    /// example because it depends on a heartbeat that is older than the request.
    pub valid_for: Option<Duration>,
    /// The oldest remote waiter that this hold blocks.
    pub remote_waiter: Option<RemoteWaiter>,
}

/// Why a key is unavailable, and when to retry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BusyInfo {
    /// Why the attempt was not granted.
    pub reason: BusyReason,
    /// The hold that conflicts with the attempt, if there is one.
    pub holder: Option<Holder>,
    /// The number of queue entries ahead of this attempt, if the backend knows it.
    pub ahead: Option<u32>,
    /// The longest time worth waiting before a retry, if known. This is typically the holder's
    /// remaining ttl or the remaining lock delay.
    pub retry_in: Option<Duration>,
    /// Set if the backend has saved a write by not refreshing the attempt's queue entry. The next
    /// acquire is then due at the latest this long after the start of this one.
    pub refresh_in: Option<Duration>,
}

impl BusyInfo {
    /// Creates a response that has no details besides its reason.
    pub const fn new(reason: BusyReason) -> Self {
        Self {
            reason,
            holder: None,
            ahead: None,
            retry_in: None,
            refresh_in: None,
        }
    }

    /// Returns whether the conflicting hold [may be idle](Holder::may_be_idle).
    pub fn may_be_idle(&self) -> bool {
        self.holder.as_ref().is_some_and(|hold| hold.may_be_idle)
    }
}

/// A holder, as reported by the backend. Its times come from the server's clock, and are suitable
/// only for display and retry hints.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Holder {
    /// The id of its hold, if the backend reports it.
    pub id: Option<HoldId>,
    /// The holder's display name.
    pub owner: Owner,
    /// The name of its sidecar's pod or host, unless that sidecar is too old to store it. A slot
    /// leaves this out for its own hold.
    pub host: Option<Owner>,
    /// Whether it holds the key exclusively or shared.
    pub mode: LockMode,
    /// The token of its hold, if the backend reports it.
    pub token: Option<BackendToken>,
    /// How long it has held the key, by the server's clock.
    pub held_for: Option<Duration>,
    /// The time until its hold expires unless it is renewed.
    pub expires_in: Option<Duration>,
    /// Whether its sidecar may be retaining the hold without a lease. Such a hold is released as
    /// soon as another sidecar queues for the key.
    pub may_be_idle: bool,
    /// Why its hold refuses a conflicting attempt. This is [`BusyReason::Held`] unless the hold
    /// only keeps the key closed after its owner is gone.
    pub reason: BusyReason,
}

/// A waiter at another sidecar.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RemoteWaiter {
    /// The mode that it requested.
    pub mode: LockMode,
    /// How long it has been waiting.
    pub age: Duration,
}

/// The request for [`Backend::renew`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RenewRequest {
    /// The locked key.
    pub key: Key,
    /// The id of the hold.
    pub hold: HoldId,
    /// The mode in which the hold was acquired.
    pub mode: LockMode,
    /// The hold's current token.
    pub token: BackendToken,
    /// The new ttl, counted from now.
    pub ttl: Ttl,
    /// The display name of the current owner.
    pub owner: Owner,
    /// Whether to assign a new token that is larger than all earlier tokens of the key. A shared
    /// hold needs one before it serves a new lease, because other sidecars may have acquired shared
    /// holds in the meantime.
    pub needs_new_token: bool,
    /// Whether the server must extend this specific hold, so that it has the whole ttl. Otherwise
    /// the backend may rely on a recent write of its shared heartbeat.
    pub bypasses_heartbeat: bool,
    /// Whether the sidecar will not retain the hold after all, so that other sidecars must no
    /// longer see [`Holder::may_be_idle`]. Only set together with `bypasses_heartbeat`.
    pub ends_retention: bool,
    /// Set if the hold will serve no further lease. The backend stores this until
    /// the hold ends, and other sidecars see it as [`Holder::reason`].
    pub vacancy: Option<Vacancy>,
}

/// The response to [`Backend::renew`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RenewResponse {
    /// The hold was extended. Its ttl counts from just before the request was sent.
    Extended {
        /// The oldest remote waiter that this hold blocks.
        remote_waiter: Option<RemoteWaiter>,
        /// The new token, if [`RenewRequest::needs_new_token`] was set.
        token: Option<BackendToken>,
        /// See [`HoldGrant::valid_for`].
        valid_for: Option<Duration>,
    },
    /// This id does not have the hold, or no longer has it.
    NotOwner,
}

/// The request for [`Backend::release`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReleaseRequest {
    /// The locked key.
    pub key: Key,
    /// The id of the hold.
    pub hold: HoldId,
    /// The mode in which the hold was acquired.
    pub mode: LockMode,
    /// The hold's current token.
    pub token: BackendToken,
    /// An acquire for the next local waiter, to perform right after the release and in the same
    /// step. This lets that waiter take its turn in the queue without overtaking a remote one.
    pub next: Option<AcquireRequest>,
    /// How long the key stays closed after the release, to complete a `minHold`. During that time
    /// other attempts still see a holder, but the hold cannot be renewed, and no lock delay follows
    /// it. Always zero for a shared hold, or if `next` is set.
    pub remaining_min_hold: Duration,
}

/// The response to [`Backend::release`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReleaseResponse {
    /// Whether the hold still belonged to this id. This may be wrong if the call was retried, so
    /// nothing that is reported to an owner depends on it.
    pub was_owner: bool,
    /// The response to [`ReleaseRequest::next`]. It is missing if the server could not take that
    /// acquire, for example because it had no capacity. A separate call then returns the error.
    pub next: Option<AcquireResponse>,
}

/// The request for [`Backend::abandon`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AbandonRequest {
    /// The key that the attempt was for.
    pub key: Key,
    /// The id of the attempt.
    pub hold: HoldId,
    /// The mode that the attempt requested.
    pub mode: LockMode,
    /// The ttl that the attempt requested. No call of the attempt has an effect that lasts longer.
    pub ttl: Ttl,
}

/// The response to [`Backend::abandon`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AbandonResponse {
    /// The attempt has neither a hold nor a queue entry, and no call in flight can create one.
    Settled,
    /// The attempt has neither a hold nor a queue entry now, but a call in flight may still create
    /// one.
    Unsettled,
}

/// The state of a key at the backend.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyInspection {
    /// The current holders. There can be more than one only in shared mode.
    pub holders: Vec<Holder>,
    /// The number of waiting sidecars.
    pub waiters: u32,
    /// How long ago a hold expired without a release, if there has been no grant since.
    pub lost_for: Option<Duration>,
    /// Whether holds without a majority keep every attempt from getting one.
    pub is_contended: bool,
    /// Whether the server is in its recovery pause.
    pub is_recovering: bool,
}

/// A problem that [`Backend::check`] found in the server or its configuration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// The `CamelCase` reason for the policy's status condition, such as `EvictionUnsafe`.
    pub reason: &'static str,
    /// Whether the backend refuses to grant locks while the finding persists.
    pub is_fatal: bool,
    /// Whether even the holds that the sidecar already has, such as retained ones, must serve no
    /// new lease. Only a fatal finding says so.
    pub distrusts_holds: bool,
    /// Whether acquires fail while the finding persists, although the backend still sends them.
    pub fails_acquires: bool,
    /// A sentence that describes the problem and how to fix it. It must not contain secrets.
    pub message: String,
    /// When the recovery pause is expected to end, if the finding reports one.
    pub recovers_at: Option<Instant>,
}

impl Finding {
    /// Creates a finding that does not keep the backend from granting locks.
    pub fn warning(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            reason,
            is_fatal: false,
            distrusts_holds: false,
            fails_acquires: false,
            message: message.into(),
            recovers_at: None,
        }
    }

    /// Creates a finding that keeps the backend from granting locks until somebody fixes it.
    pub fn fatal(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            is_fatal: true,
            ..Self::warning(reason, message)
        }
    }

    /// Creates a fatal finding under which a hold does not prove that nobody else has its key.
    pub fn distrusting_holds(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            distrusts_holds: true,
            ..Self::fatal(reason, message)
        }
    }

    /// Creates the finding for a server that may have lost holds, and grants nothing before
    /// `until`.
    pub fn recovering(reason: &'static str, until: Instant, message: impl Into<String>) -> Self {
        Self {
            recovers_at: Some(until),
            ..Self::fatal(reason, message)
        }
    }
}

/// A notification from a backend.
///
/// Events are hints that may be lost, late or spurious, so callers must also poll. The exception is
/// [`BackendEvent::SessionLost`], which is always accurate and never lost.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackendEvent {
    /// Another sidecar is waiting for a key that this sidecar holds.
    Wanted {
        /// The contended key.
        key: Key,
        /// The other sidecar's waiter.
        remote_waiter: RemoteWaiter,
    },
    /// A key that this sidecar is queued for may be free now, so its acquire should be retried.
    MayBeFree {
        /// The key to retry.
        key: Key,
    },
    /// A key became free, and the backend handed it over to this sidecar's exclusive queue entry.
    ///
    /// The hold has the ttl of the request identified by `sequence`, counted from just before that
    /// request was sent. If this event is lost, the attempt's next acquire returns
    /// [`AcquireResponse::Granted`].
    Granted {
        /// The key that was handed over.
        key: Key,
        /// The attempt that owns the queue entry.
        hold: HoldId,
        /// The [`QueueEntry::sequence`] of the attempt's last request that the backend had
        /// processed.
        sequence: u32,
        /// The hold that the attempt now has.
        granted: HoldGrant,
    },
    /// A hold of this sidecar may have a request to break a lease. Anybody may have sent this
    /// hint, so only [`Backend::read_breaks`] can confirm it.
    BreakRequested {
        /// The key of the hold.
        key: Key,
    },
    /// Hints may have been lost, for example because a subscription was interrupted. Every waiting
    /// slot should retry.
    Resync,
    /// A session ended. The holds that were granted in it remain at the backend until they expire
    /// (invariant: Locks outlive connections), but a renewal must confirm that they still belong to
    /// this sidecar.
    SessionLost {
        /// The number of the session, as in [`HoldGrant::session`].
        session: u64,
    },
}

/// Receives the events of a backend.
pub trait EventHandler: Send + Sync + 'static {
    /// Accepts an event without blocking. If its queue is full, the handler may replace hints with
    /// a single [`BackendEvent::Resync`], but it must never drop a [`BackendEvent::SessionLost`].
    fn notify(&self, event: BackendEvent);
}
