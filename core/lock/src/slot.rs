//! The state machine of one key of one policy.
//!
//! A slot contains the queue of local waiters, at most one backend call in flight, and at most one
//! hold with the leases that it serves.
//!
//! It reads no clock and performs no I/O. Its *driver* (in the sidecar, the engine) passes each
//! [`SlotEvent`] to [`Slot::handle`] together with the current instant, and executes the resulting
//! [`SlotAction`]s. The driver also forwards the backend's events, and sends [`SlotEvent::Tick`] at
//! [`Slot::next_wake`]. A late tick is safe, because the slot checks the deadline before every
//! response. See [`Slot`] for an example.
//!
//! # Rules
//!
//! Comments in this module cite these rules by name, as in "(rule: Retention)". Names such as
//! `retain` and `lock_delay` are fields of [`SlotConfig`].
//!
//! * **Validity.** A lease is valid while `now` is before its deadline, which is the earliest of:
//!   - the hold's [`Deadline`], counted from the start of the call that acquired or renewed it,
//!   - the end of the lease's own ttl, if its owner renews it manually,
//!   - the end of its idle limit (the time that an owner may stay inactive, see
//!     [`SlotConfig::idle_limit`]),
//!   - the end of its `maxHold`.
//! * **Expiry first.** Before the slot handles an event, it marks everything that has expired at
//!   `now` as lost. A process that was suspended therefore reports `lost` before it does anything
//!   else.
//! * **One call.** At most one backend call is in flight. Its start time is the instant of the
//!   event that caused it, unless the driver [sends it later](Slot::record_delayed_call).
//! * **Unknown outcomes.** An acquire with an unknown outcome is retried with the same [`HoldId`]
//!   as long as a caller waits. After that, the slot sends abandon calls until the backend responds
//!   with `Settled`, or until all effects of the attempt must have expired (at least twice the ttl
//!   after its last call). A hold whose deadline has passed is abandoned in the same way, because a
//!   renewal in flight may have extended it.
//! * **Cancellation.** A cancelled waiter never gets a lease, and its queue entry is given up
//!   immediately. If the backend grants the hold anyway, the hold serves the next local waiter or
//!   is released immediately. It is not retained, because no local caller has used it.
//! * **Order under `QueueOrder::Fifo`.** The hold serves a local waiter without a backend call only
//!   if no remote waiter is older. Otherwise the slot releases the hold, and the same call creates
//!   a queue entry for the oldest local waiter, backdated to that waiter's arrival.
//! * **Order under `QueueOrder::Any`.** The hold serves local waiters first, but they may overtake
//!   a remote waiter at most [`MAX_OVERTAKES`] times.
//! * **Retention.** A hold without leases and waiters is normally released immediately. The slot
//!   retains the hold only if the key is used repeatedly: the key was acquired again within
//!   `retain` after its last local lease ended, and no other sidecar held or wanted the key in
//!   between. The acquire marks such a hold at the backend as possibly idle. An idle hold is kept
//!   for `retain` or until another sidecar wants the key, and is not renewed beyond that time. The
//!   driver disables retention for new holds while retention costs more calls than it saves (see
//!   [`RetentionStats`]).
//! * **Announced use.** If another sidecar wants a key whose hold is marked as possibly idle but
//!   serves a lease, a renewal removes that mark, and the hold is no longer retained. The other
//!   sidecar polls at doubling intervals while it sees the mark, so that it learns of this soon.
//! * **Announced reuse.** Both orders rely on hints about remote waiters. If the backend sends them
//!   only on request, an exclusive hold that has not requested them serves one lease. An acquire
//!   requests them if its hold may be retained, or if local callers are queueing for the key.
//! * **Modes.** A hold serves only leases of its own mode. Shared waiters are served together, up
//!   to the first exclusive waiter in the queue, whether local or remote.
//! * **Lock delay.** After a lease has ended without an orderly release, the hold serves no waiter
//!   for `lock_delay`, counted from the end of the lease's reservation. The slot keeps renewing the
//!   hold during that time, so that remote waiters have to wait too.
//! * **Tokens.** The backend assigns a range of [fencing tokens](crate::token) to each hold, and
//!   the hold's leases get them in turn. When they are used up, an exclusive key is acquired again,
//!   and a shared hold gets a new range with a renewal. A shared hold also needs a new one before
//!   it serves a lease that was requested after the current one was assigned, because other
//!   sidecars may have been granted larger tokens since then.
//! * **Ttl.** A hold's ttl is at least the longest ttl of its leases. A waiter that requests a
//!   longer ttl is served only after the hold has been renewed with that ttl. While a hold serves a
//!   lease, it is renewed every third of its ttl. This includes manually renewed leases, so that
//!   their owners learn in time if the backend loses the hold.
//! * **Fresh grants.** When a grant is sent to its owner, at least half of the lease's ttl is left,
//!   and the hold covers the lease's `minHold`. The slot renews an older hold before it grants a
//!   lease. A driver that sends the grant later checks [`Slot::is_fresh`] again.
//! * **Reported expiries.** The key stays locked until the latest expiry that was reported to a
//!   lease's owner, unless the owner releases it or the backend responds that the hold is gone
//!   (invariant: Reported expiries are binding). If the sidecar ends a lease early, for example in
//!   a drain or because a sibling key was lost, the hold stays reserved until that expiry. If the
//!   owner is notified on a stream, it stays reserved only for the lease's notice (100 ms by
//!   default). Either reservation ends early if the owner releases the lost lease.
//! * **Unconfirmed holds.** After a failed renewal, a lost session or a reconnect, the server may
//!   have lost the hold. The hold then serves no new lease until the backend has confirmed it.
//! * **Try-lock grace period.** The previous holder's release may still be on its way to the
//!   backend, so a try-lock that finds the key held is retried once, after 10 ms or two round
//!   trips, whichever is longer (invariant: Prompt release). If the conflicting hold may be idle,
//!   the try-lock instead waits in the backend's queue for eight round trips (at least 100 ms, at
//!   most 500 ms). The other sidecar then releases that hold as it would for any waiter, or
//!   announces that it is in use, which restores the short period.
//! * **Reasons.** A refusal has the reason that applies to its waiter (invariant: No silent
//!   failure). If a hold is kept only for a lock delay, or an exclusive one for a reservation, it
//!   becomes *vacant*: it serves no further lease, and a renewal tells the backend why it is kept,
//!   so that other sidecars do not take it for one in use. A split vote is retried after a random
//!   delay, and a try-lock does that for up to 500 ms.
//! * **Semaphores.** A place in a queue gets none of the protections of work. The lease of a gate
//!   has neither a reservation nor a lock delay. The gate orders the waiters for permits, so an
//!   attempt for a permit ignores the backend's queue and accepts no handover. The entries of a
//!   dead waiter, who has one at every permit, then keep no permit from the others.
//! * **Skipping.** A waiter with `skips_if_held` is refused as soon as the key is held or in its
//!   `minHold`. For another sidecar's hold, that takes a response to a call that started after the
//!   waiter arrived, and after the holder had a grace period to release. That period is the one of
//!   a try-lock, or 500 ms if the hold may be idle.
//! * **Sealed holds.** After [`Slot::seal`], a hold serves no further lease and is not retained.
//!   Its release tells the backend to keep the key closed for the remainder of the lease's
//!   `minHold`, so `minHold` is enforced even after this process has exited.
//! * **Postponed releases.** The response to a [break](crate::breaks) is stored with the hold, and
//!   ends with it. So after [`SlotEvent::PostponeRelease`], the slot holds a release or an abandon
//!   call back until that response can have been read. To its waiters, that is only a slow call.
//!
//! [`Deadline`]: crate::Deadline
//! [`HoldId`]: crate::HoldId
//! [`MAX_OVERTAKES`]: crate::lease::MAX_OVERTAKES

use std::{sync::Arc, time::Duration};

pub use action::{AcquireRefusal, BackendCall, LeaseChange, RenewRefusal, SlotAction};
pub use busy::try_lock_grace;
pub use event::{
    Backoff, CallId, CallResponse, MAX_CALL_TIMEOUT, NewWaiter, RenewId, SlotConfig, SlotEvent,
    WaiterId,
};
use jitter::Jitter;
use lease_set::ActiveLeases;
use leases::EndedLease;
use phase::{Hold, RemoteWaiterState, SlotPhase};
use postponement::Postponement;
use queue::{LocalWaiter, WaiterQueue};
pub use retention::RetentionStats;
use serve::Admission;
pub use view::SlotView;

use crate::{
    backend::{BackendError, BusyInfo},
    lease::{LeaseRef, LossReason, QueueOrder},
    name::{HoldIdGenerator, Key},
    time::Instant,
    token::BackendToken,
};

mod action;
mod busy;
mod calls;
mod end;
mod event;
mod jitter;
mod lease_set;
mod leases;
mod phase;
mod poll;
mod postponement;
mod queue;
mod refuse;
mod retention;
mod serve;
mod view;

/// The state machine of one key. The [module documentation](self) lists the rules that it follows.
///
/// # Examples
///
/// Acquiring a free key. The example acts as both the driver and the backend.
///
/// ```
/// use std::{sync::Arc, time::Duration};
///
/// use pawl_lock::{
///     BackendToken, Deadline, Instant, Key, Owner, Ttl,
///     backend::{AcquireResponse, HoldGrant},
///     lease::{LeaseKind, LockMode, QueueOrder, RenewMode},
///     name::HoldIdGenerator,
///     slot::{
///         BackendCall, Backoff, CallResponse, NewWaiter, Slot, SlotAction, SlotConfig, SlotEvent,
///         WaiterId,
///     },
/// };
///
/// let config = SlotConfig {
///     order: QueueOrder::Fifo,
///     lock_delay: Duration::ZERO,
///     retain: Duration::ZERO,
///     idle_limit: None,
///     retry: Backoff {
///         initial: Duration::from_millis(50),
///         max: Duration::from_secs(2),
///         factor: 2,
///         is_jittered: true,
///     },
///     min_poll_interval: None,
///     must_announce_reuse: false,
///     max_poll_interval: None,
///     paces_polls: false,
///     poll_interval: Duration::from_secs(1),
///     call_timeout: Duration::from_secs(2),
/// };
/// let key = Key::try_new("account/42")?;
/// let mut slot = Slot::new(key, Arc::new(config), HoldIdGenerator::new(0xfeed, [0; 16], 1));
/// let mut actions = Vec::new();
///
/// // A caller requests a lease.
/// let start = Instant::from_nanos(1_000_000_000);
/// let ttl = Ttl::try_new(Duration::from_secs(10))?;
/// let acquire = SlotEvent::Acquire(NewWaiter {
///     waiter: WaiterId(1),
///     kind: LeaseKind::Lock,
///     mode: LockMode::Exclusive,
///     ttl,
///     wait_until: start.saturating_add(Duration::from_secs(5)),
///     renew: RenewMode::Auto,
///     max_hold: Duration::MAX,
///     is_attached: false,
///     owner: Owner::try_new("worker-1")?,
///     may_retain: false,
///     skips_if_held: false,
/// });
/// slot.handle(start, acquire, &mut actions);
///
/// // The slot has no hold yet, so it tells the driver to call the backend.
/// let Some(SlotAction::Call { id, call: BackendCall::Acquire(request), .. }) = actions.pop()
/// else {
///     panic!("expected an acquire call");
/// };
/// assert_eq!(request.key.as_str(), "account/42");
///
/// // The backend grants the hold 3 ms later, with the token 7.
/// let now = start.saturating_add(Duration::from_millis(3));
/// let response = CallResponse::Acquire(Ok(AcquireResponse::Granted(HoldGrant {
///     token: BackendToken::try_new(7)?,
///     previous: None,
///     session: 0,
///     valid_for: None,
///     remote_waiter: None,
/// })));
/// slot.handle(now, SlotEvent::CallFinished { call: id, response }, &mut actions);
///
/// // The waiter gets the hold's first lease. Its deadline counts from the start of the call.
/// let Some(SlotAction::Grant { waiter, grant }) = actions.pop() else {
///     panic!("expected a grant");
/// };
/// assert_eq!(waiter, WaiterId(1));
/// assert_eq!(grant.token.get(), 7 * 1024);
/// assert_eq!(grant.deadline, Deadline::after(start, ttl));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Slot {
    key: Key,
    config: Arc<SlotConfig>,
    hold_ids: HoldIdGenerator,
    jitter: Jitter,
    queue: WaiterQueue,
    leases: ActiveLeases,
    phase: SlotPhase,
    /// The id and start time of the call in flight. If the hold ends first, the call outlives the
    /// phase that started it.
    call_in_flight: Option<(CallId, Instant)>,
    postponement: Postponement,
    /// The oldest known waiter of another sidecar.
    remote_waiter: Option<RemoteWaiterState>,
    /// Whether the backend has hinted that the key may be free. If so, the next acquire is sent
    /// without waiting for the poll interval.
    may_be_free: bool,
    /// Whether a handover may have published the id of the current attempt, although the slot has
    /// not used that handover. A stranger could then forge the next one.
    may_id_be_public: bool,
    /// The leases for which the hold is kept. While one is reserved, the hold serves only
    /// compatible leases, and until its lock delay has passed it serves none.
    ended_leases: Vec<EndedLease>,
    /// Lease renewals that are waiting for a renewal of the hold, each with its arrival time.
    pending_renewals: Vec<(RenewId, LeaseRef, Instant)>,
    /// How long a try-lock waits for a conflicting hold (rule: Try-lock grace period). Zero if
    /// waiting cannot help.
    try_lock_grace: Duration,
    /// When the last acquire request was sent.
    last_acquire_at: Instant,
    /// When the last lease was released. `None` before the first release, if another sidecar has
    /// held or wanted the key since, or if a later lease expired or was revoked.
    last_used_at: Option<Instant>,
    /// The token of the hold that served the last lease.
    last_token: Option<BackendToken>,
    /// The most recent waiter's [`NewWaiter::may_retain`].
    may_retain: bool,
    /// Set once the slot is draining, to the reason that it reports to waiters and leases.
    drain_reason: Option<LossReason>,
    /// The last busy response since the last grant, and when it arrived.
    last_busy: Option<(BusyInfo, Instant)>,
    /// The error of the last call, or `None` if that call succeeded.
    last_error: Option<Arc<BackendError>>,
    /// Whether the last acquire failed with an error that only a change to the configuration or the
    /// server can fix.
    is_permanent_error: bool,
    /// The highest number of a backend session that has ended.
    lost_session: Option<u64>,
    /// The number of consecutive failed acquires.
    acquire_failures: u32,
    /// The number of calls started so far, which provides the next [`CallId`].
    call_count: u64,
    /// The number of leases granted so far, which provides the next [`LeaseRef`].
    lease_count: u64,
    /// The latest instant that was passed to [`Slot::handle`]. Earlier instants are raised to it,
    /// so that time never runs backwards.
    latest_instant: Instant,
}

impl Slot {
    /// Creates a slot without a hold. `hold_ids` generates the ids of its attempts, and seeds its
    /// jitter.
    pub fn new(key: Key, config: Arc<SlotConfig>, mut hold_ids: HoldIdGenerator) -> Self {
        let jitter = Jitter::from_hold_id(hold_ids.next_id());
        Self {
            key,
            config,
            hold_ids,
            jitter,
            queue: WaiterQueue::default(),
            leases: ActiveLeases::default(),
            phase: SlotPhase::Free { retry_at: None },
            call_in_flight: None,
            postponement: Postponement::default(),
            remote_waiter: None,
            may_be_free: false,
            may_id_be_public: false,
            ended_leases: Vec::new(),
            pending_renewals: Vec::new(),
            try_lock_grace: Duration::ZERO,
            last_acquire_at: Instant::default(),
            last_used_at: None,
            last_token: None,
            may_retain: false,
            drain_reason: None,
            last_busy: None,
            last_error: None,
            is_permanent_error: false,
            lost_session: None,
            acquire_failures: 0,
            call_count: 0,
            lease_count: 0,
            latest_instant: Instant::default(),
        }
    }

    /// Handles an event that occurred at `now`, and appends the resulting actions to `actions`.
    pub fn handle(&mut self, now: Instant, event: SlotEvent, actions: &mut Vec<SlotAction>) {
        let now = self.latest_instant.max(now);
        self.latest_instant = now;
        self.expire(now, actions);

        match event {
            SlotEvent::Acquire(new_waiter) => {
                self.may_retain = new_waiter.may_retain;
                self.add_waiter(now, LocalWaiter::new(now, new_waiter), actions);
            }
            SlotEvent::Cancel(waiter) => {
                self.queue.remove(waiter);
            }
            SlotEvent::Renew { lease, id, ttl } => self.renew_lease(now, lease, id, ttl, actions),
            SlotEvent::Touch(lease) => {
                self.leases.update(lease, |it| it.record_activity(now));
            }
            SlotEvent::Attach { lease, is_attached } => {
                self.attach(now, lease, is_attached);
            }
            SlotEvent::Orphaned { lease, since } => {
                self.leases.update(lease, |it| it.mark_orphaned(now, since));
            }
            SlotEvent::Release(lease) => self.release_lease(now, lease, actions),
            SlotEvent::ReleaseWithDelay(lease) => self.release_with_delay(now, lease, actions),
            SlotEvent::ReleaseLost(lease) => self.release_lost(now, lease),
            SlotEvent::Revoke { lease, reason } => self.revoke(now, lease, reason, actions),
            SlotEvent::CallFinished { call, response } => {
                if let Some(started_at) = self.on_response(now, call, response, actions) {
                    self.refuse_after_response(started_at, actions);
                }
            }
            SlotEvent::Wanted(remote) => {
                if self.is_retaining_idle_hold() {
                    actions.push(SlotAction::RetentionEnded { is_reused: false });
                }
                self.record_remote_waiter(
                    now,
                    RemoteWaiterState::new(now, remote.mode, remote.age),
                );
            }
            SlotEvent::MayBeFree => self.may_be_free = true,
            SlotEvent::Granted {
                hold,
                sequence,
                granted,
            } => self.on_handover(now, hold, sequence, granted),
            SlotEvent::SessionLost { session } => self.on_session_lost(now, session, actions),
            SlotEvent::Reconnected => {
                self.may_be_free = true;
                self.may_id_be_public = true;
                if let SlotPhase::Holding(hold) = &mut self.phase {
                    hold.mark_unconfirmed(now);
                }
            }
            SlotEvent::SealHold => self.seal_hold(),
            SlotEvent::PostponeRelease { until } => self.postponement.until = until,
            SlotEvent::Tick => {}
            SlotEvent::Reconfigure(config) => self.config = config,
            SlotEvent::Drain(reason) => self.drain(now, reason, actions),
            SlotEvent::Shutdown => self.shut_down(now, actions),
        }

        self.resume_release(now, actions);
        self.advance(now, actions);
    }

    /// Grants a new waiter a lease immediately if the hold can serve it, and queues it otherwise. A
    /// draining slot refuses it.
    fn add_waiter(&mut self, now: Instant, waiter: LocalWaiter, actions: &mut Vec<SlotAction>) {
        if let Some(reason) = self.drain_reason {
            actions.push(SlotAction::Refuse {
                waiter: waiter.id,
                refusal: AcquireRefusal::Draining(reason),
            });
            return;
        }

        if let SlotPhase::Holding(hold) = &self.phase
            && self.queue.is_empty()
            && let Admission::Granted(token) = self.check_admission(now, hold, &waiter)
        {
            if self.is_retaining_idle_hold() {
                actions.push(SlotAction::RetentionEnded { is_reused: true });
            }
            self.grant(now, waiter, token, actions);
            return;
        }

        self.queue.push(waiter);
    }

    /// Records that another sidecar wants the key. Only the oldest remote waiter is remembered.
    fn record_remote_waiter(&mut self, now: Instant, remote: RemoteWaiterState) {
        self.last_used_at = None;

        let older = self
            .remote_waiter
            .filter(|known| known.arrived_at <= remote.arrived_at);
        self.remote_waiter = Some(RemoteWaiterState {
            learned_at: now,
            ..older.unwrap_or(remote)
        });
    }

    /// Runs the state machine until it can make no more progress, and refuses the waiters that have
    /// timed out.
    fn advance(&mut self, now: Instant, actions: &mut Vec<SlotAction>) {
        while self.step(now, actions) {}

        // Refusing a waiter changes the queue, which may allow further steps.
        if !self.first_waiter_depends_on_call() && self.refuse_timed_out(now, actions) {
            while self.step(now, actions) {}
        }
    }

    /// Makes one transition or starts one call. Returns whether another step may be possible.
    fn step(&mut self, now: Instant, actions: &mut Vec<SlotAction>) -> bool {
        self.refuse_skippers(actions);

        // Between two polls, first refuse the waiters that have timed out, so that the checks below
        // see the queue without them.
        if let SlotPhase::Waiting { next_call_at, .. } = &self.phase
            && self.call_in_flight.is_none()
            && !self.may_be_free
            && now < *next_call_at
            && self.refuse_timed_out(now, actions)
        {
            return true;
        }

        let has_waiters_to_serve = !self.queue.is_empty() && self.drain_reason.is_none();
        match &self.phase {
            SlotPhase::Acquiring(_) | SlotPhase::Releasing { .. } => false,
            SlotPhase::Holding(_) => self.serve(now, actions),
            SlotPhase::Free { retry_at } => {
                if has_waiters_to_serve
                    && self.call_in_flight.is_none()
                    && retry_at.is_none_or(|retry_at| retry_at <= now)
                    && self.needs_acquire(now)
                {
                    self.start_acquire(now, actions);
                }
                false
            }
            SlotPhase::Waiting {
                attempt,
                next_call_at,
                ..
            } => {
                // The attempt cannot be reused if the next waiter needs another mode. In FIFO order
                // the queue entry is also dated to its waiter's arrival, so a different waiter
                // needs a new entry.
                let needs_new_attempt = self.queue_entry_waiter(now).is_none_or(|first| {
                    let is_backdated = attempt.is_queued && self.config.order == QueueOrder::Fifo;
                    first.mode != attempt.mode
                        || first.kind != attempt.kind
                        || is_backdated && first.arrived_at != attempt.arrived_at
                });
                if !has_waiters_to_serve || needs_new_attempt {
                    self.phase = attempt.clone().abandon_at(now);
                    return true;
                }

                if self.call_in_flight.is_none() && (self.may_be_free || *next_call_at <= now) {
                    let attempt = attempt.clone();
                    self.retry_acquire(now, attempt, actions);
                }
                false
            }
            SlotPhase::Abandoning {
                give_up_at,
                next_call_at,
                ..
            } => {
                if self.call_in_flight.is_some() {
                    return false;
                }
                if *give_up_at <= now {
                    self.stop_abandoning(now);
                    return true;
                }

                if *next_call_at <= now {
                    self.start_abandon(now, actions);
                }
                false
            }
        }
    }

    /// Returns whether a new acquire could help any waiter: one for which it would queue at the
    /// backend, one that arrived after the last acquire was sent, or a try-lock whose grace period
    /// is over. It is also needed if a refusal would have no reason.
    fn needs_acquire(&self, now: Instant) -> bool {
        self.queue_entry_waiter(now)
            .is_some_and(|waiter| waiter.can_wait(now))
            || !self.has_refusal_reason()
            || self.queue.last_arrival() > Some(self.last_acquire_at)
            || self
                .queue
                .next_grace_end(self.try_lock_grace)
                .is_some_and(|at| at <= now)
    }

    /// Returns the waiter on whose behalf the slot queues at the backend. This is the first waiter
    /// that still has time to wait, provided that its mode matches the head of the queue. Otherwise
    /// it is the head itself.
    fn queue_entry_waiter(&self, now: Instant) -> Option<&LocalWaiter> {
        let first = self.queue.front()?;
        let waiting = self.queue.first_that_can_wait(now);
        Some(
            waiting
                .filter(|waiting| waiting.mode == first.mode)
                .unwrap_or(first),
        )
    }

    /// Returns whether the response to the call in flight may let the slot serve the first waiter.
    /// No waiter is refused for a timeout until such a call has finished.
    fn first_waiter_depends_on_call(&self) -> bool {
        let has_call = self.call_in_flight.is_some();
        match &self.phase {
            SlotPhase::Acquiring(_) | SlotPhase::Releasing { .. } => true,
            SlotPhase::Free { retry_at } => has_call && retry_at.is_none(),
            SlotPhase::Abandoning { failures, .. } => has_call && *failures == 0,
            SlotPhase::Holding(hold) => {
                let front = self.queue.front();
                has_call
                    && front.is_some_and(|front| {
                        let admission = self.check_admission(self.latest_instant, hold, front);
                        matches!(
                            admission,
                            Admission::NeedsRenewal | Admission::NeedsReacquire
                        )
                    })
            }
            SlotPhase::Waiting { .. } => false,
        }
    }

    /// Returns the instant by which the driver should send the next [`SlotEvent::Tick`], or `None`
    /// if no timer is pending.
    pub fn next_wake(&self) -> Option<Instant> {
        let waiter_timeout = self
            .queue
            .next_timeout(self.current_grace())
            .filter(|_| !self.first_waiter_depends_on_call());

        let can_call = self.call_in_flight.is_none();
        let phase_wake = match &self.phase {
            SlotPhase::Acquiring(_) | SlotPhase::Releasing { .. } => None,
            SlotPhase::Free { .. } if self.queue.is_empty() => self
                .recent_use_ends_at()
                .filter(|end| self.latest_instant < *end),
            SlotPhase::Free { retry_at } => retry_at.filter(|_| can_call),
            SlotPhase::Waiting { next_call_at, .. } => can_call.then_some(*next_call_at),
            SlotPhase::Abandoning {
                give_up_at,
                next_call_at,
                ..
            } => can_call.then_some(*next_call_at.min(give_up_at)),
            SlotPhase::Holding(hold) => Some(self.next_hold_wake(hold)),
        };

        [
            waiter_timeout,
            phase_wake,
            self.leases.next_end(),
            self.postponement.due_at(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the next instant at which the hold needs attention: its deadline, its next renewal,
    /// or the end of its reservation, lock delay or retention.
    fn next_hold_wake(&self, hold: &Hold) -> Instant {
        let mut wake = hold.deadline.instant();
        if let Some(renew_at) = self.renewal_due_at() {
            wake = wake.min(renew_at);
        }

        if self.latest_instant < self.reserved_until() {
            wake = wake.min(self.reserved_until());
        } else if let Some(delay_end) = self.lock_delay_until()
            && self.latest_instant < delay_end
        {
            wake = wake.min(delay_end);
        } else if self.leases.is_empty() && self.queue.is_empty() && self.call_in_flight.is_none() {
            wake = wake.min(self.retained_until(hold));
        }

        wake
    }

    /// Returns whether the slot has no waiter, no hold and no call in flight. The driver may drop
    /// such a slot to make room for another.
    pub fn has_no_work(&self) -> bool {
        matches!(self.phase, SlotPhase::Free { .. })
            && self.call_in_flight.is_none()
            && self.queue.is_empty()
    }

    /// Returns whether the slot [has no work](Self::has_no_work), and also no use of the key to
    /// remember that is recent enough to matter for [`SlotConfig::retain`]. Dropping such a slot
    /// loses nothing.
    pub fn has_no_state(&self) -> bool {
        self.has_no_work() && !self.was_used_recently(self.latest_instant)
    }
}
