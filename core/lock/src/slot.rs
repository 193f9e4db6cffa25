//! The state machine of one (policy, key): a queue of local waiters, at most one backend call in flight, and a hold
//! with the leases that it serves.
//!
//! A slot has no clock and performs no I/O: [`Slot::handle`] takes an instant and an [`SlotEvent`] and appends [`SlotAction`]s. Its
//! driver sends [`SlotEvent::Tick`] at [`Slot::next_wake`] and forwards the events of the backend. A late tick is safe,
//! because every answer is computed against the deadline.
//!
//! # Rules
//! 1. **Validity.** A lease is valid while `now` is before its deadline. That is the earliest of the hold's
//!    [`Deadline`] (counted from before the backend call that made or extended the hold), the lease's own ttl if its
//!    owner renews it, its idle limit and the end of its `maxHold`. Each event first marks as lost what has expired at
//!    `now`, so a process that was suspended answers `lost` before anything else.
//! 2. **One call.** At most one backend call is in flight. Its start is the instant of the event that caused it.
//! 3. **Unknown is not granted.** An acquire with an unknown outcome is retried with the same [`HoldId`] while a caller
//!    waits. Otherwise it is abandoned until the backend answers `Settled`, or until twice the ttl has passed since its
//!    last call. A hold whose deadline passed is abandoned in the same way, because a renewal in flight may have
//!    extended it.
//! 4. **A waiter that left never holds.** Its place in the queue is given up at once. A hold that is granted after its
//!    waiter left goes to the next local waiter, or is released at once (it is not retained, because no caller here
//!    used it).
//! 5. **Fifo.** A local waiter is served from the hold without a backend call only if no remote waiter is older.
//!    Otherwise the hold is released, and the same call queues the oldest local waiter, backdated by its age.
//! 6. **Any.** Local waiters are served from the hold; while a remote one waits, at most [`MAX_LOCAL_PASSES`] times.
//! 7. **Retain.** A hold without leases and waiters is released at once, unless this sidecar acquired it within `retain` after
//!    another use of the key, and no other sidecar held or wanted it in between. Such a hold is marked at the backend when it
//!    is acquired. It is kept for `retain`, or until another sidecar wants it, and is not renewed beyond that time. The driver
//!    stops retention for new holds while it does not pay ([`RetentionStats`]).
//! 8. **Modes.** A hold serves leases of its own mode only. Shared leases are served together, up to the first
//!    exclusive waiter (local or remote) in the queue.
//! 9. **Lock delay.** After a lease ended without a release, the hold serves nobody for `lock_delay`. It is kept and
//!    renewed for that time, so that remote waiters wait too.
//! 10. **Tokens.** The n-th lease of a hold has the token `T * 1024 + n`; after the last one the key is acquired again.
//!     A shared hold gets a new `T` before it serves a lease that was requested after the last `T` was assigned,
//!     because other sidecars may have been granted larger tokens since.
//! 11. **Ttl.** A hold lasts at least as long as the longest ttl that it serves: a lease with a longer ttl than the
//!     hold's is granted after a renewal with that ttl. The hold is renewed every third of its ttl while it serves a
//!     lease, also one that its owner renews, so that the owner learns of a loss at the backend in time.
//! 12. **Promised expiry (law 13).** A lease never ends before the latest expiry that its owner received, unless the
//!     backend answers that the hold is gone. If a lease ends without its owner's action (a drain, a lost sibling), its
//!     hold stays reserved until that expiry, or for its notice (100 ms by default) if the owner is notified on a stream.
//! 13. **Unconfirmed holds.** After a failed renewal, a lost session, a new connection or a release that asks for the
//!     backend's answer, the hold serves no further lease until the backend has confirmed it, because the server may have
//!     lost it.
//! 14. **Released means free.** A release may still be on its way to the backend, so a try-lock that is refused looks a second
//!     time after 10 ms. If the hold in its way may be idle, it waits in the queue for 50 ms, and the other sidecar releases
//!     the hold as for any waiter.
//! 15. **Sealed holds.** After [`Slot::seal`] a hold serves no further lease and is not retained. Its release leaves the key closed
//!     at the backend for the rest of the lease's `minHold`, so that this also holds after the process has ended.
//!
//! [`Deadline`]: crate::Deadline
//! [`HoldId`]: crate::HoldId
//! [`MAX_LOCAL_PASSES`]: crate::lease::MAX_LOCAL_PASSES

use std::{sync::Arc, time::Duration};

pub use action::{
    AcquireRefusal, BackendCall, LeaseChange, ReleaseConfirmation, RenewRefusal, SlotAction,
};
pub use event::{
    Backoff, CallId, CallResponse, NewWaiter, RenewId, ShutdownMode, SlotConfig, SlotEvent,
    WaiterId,
};
use jitter::Jitter;
use leases::Leases;
use phase::{Hold, Phase, Remote};
use queue::{Queue, Waiter};
pub use retention::RetentionStats;
use serve::Admission;

use crate::{
    backend::{BackendError, BusyInfo},
    lease::{LeaseRef, LeaseView, LossReason, QueueOrder},
    name::{HoldIdGenerator, Key},
    time::Instant,
    token::BackendToken,
};

mod action;
mod ask;
mod confirm;
mod end;
mod event;
mod jitter;
mod leases;
mod phase;
mod queue;
mod retention;
mod serve;
mod view;

/// The state of one key. See the [module](self).
#[derive(Clone, Debug)]
pub struct Slot {
    key: Key,
    terms: Arc<SlotConfig>,
    ids: HoldIdGenerator,
    jitter: Jitter,
    queue: Queue,
    leases: Leases,
    phase: Phase,
    /// The call in flight and when it began. It may outlast its phase, if the hold ends first.
    call: Option<(CallId, Instant)>,
    remote: Option<Remote>,
    /// Whether the backend reported that the key may be free: the next call need not wait for the poll.
    turn: bool,
    /// The end of the lock delay, after a lease ended without a release. Until then no waiter is served.
    quiet_until: Option<Instant>,
    /// Until when an owner may still rely on a lease that ended without its action. Until then the hold is not
    /// released, and serves only leases that are compatible with that one.
    reserved_until: Instant,
    /// Renewals by callers that wait for a renewal of the hold, and when they arrived.
    renewals: Vec<(RenewId, LeaseRef, Instant)>,
    /// Released leases whose callers wait for the backend's answer.
    confirms: Vec<(LeaseRef, confirm::Progress)>,
    /// How long try-locks wait for the hold in their way: see rule 14. Zero if nothing can free the key for them.
    look: Duration,
    /// When the last acquire began.
    asked_at: Instant,
    /// When the last lease ended; `None` if another sidecar held or wanted the key since.
    used_at: Option<Instant>,
    /// The token of the hold that served the last lease.
    last_token: Option<BackendToken>,
    /// [`NewWaiter::may_retain`] of the last caller.
    may_retain: bool,
    draining: Option<LossReason>,
    last_busy: Option<BusyInfo>,
    last_error: Option<Arc<BackendError>>,
    /// Whether a retry cannot help until the configuration or the server changes.
    is_permanent_error: bool,
    /// The last backend session that ended.
    lost_session: Option<u64>,
    /// Failed acquires in a row.
    failures: u32,
    calls_made: u64,
    leases_made: u64,
    /// The latest instant seen so far. An event with an earlier instant is treated as if it had this one.
    latest: Instant,
}

/// The state of a slot, for display.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SlotView {
    /// The active leases.
    pub leases: Vec<(LeaseRef, LeaseView)>,
    /// The number of waiting callers.
    pub waiters: u32,
    /// Whether there is a valid hold, with or without leases.
    pub is_held: bool,
    /// Whether the hold is reserved for an owner that may still rely on a lease that ended without its action.
    pub is_reserved: bool,
}

impl Slot {
    /// Creates a slot without a hold. `ids` makes the ids of its attempts.
    pub fn new(key: Key, terms: Arc<SlotConfig>, mut ids: HoldIdGenerator) -> Self {
        let jitter = Jitter::seeded_by(ids.next_id());
        Self {
            key,
            terms,
            ids,
            jitter,
            queue: Queue::default(),
            leases: Leases::default(),
            phase: Phase::Free { retry_at: None },
            call: None,
            remote: None,
            turn: false,
            quiet_until: None,
            reserved_until: Instant::default(),
            renewals: Vec::new(),
            confirms: Vec::new(),
            look: Duration::ZERO,
            asked_at: Instant::default(),
            used_at: None,
            last_token: None,
            may_retain: false,
            draining: None,
            last_busy: None,
            last_error: None,
            is_permanent_error: false,
            lost_session: None,
            failures: 0,
            calls_made: 0,
            leases_made: 0,
            latest: Instant::default(),
        }
    }

    /// Processes an event, and appends the resulting actions to `actions`.
    pub fn handle(&mut self, now: Instant, event: SlotEvent, actions: &mut Vec<SlotAction>) {
        let now = self.latest.max(now);
        self.latest = now;
        self.expire(now, actions);
        match event {
            SlotEvent::Acquire(acquire) => {
                self.may_retain = acquire.may_retain;
                self.arrive(now, Waiter::new(now, acquire), actions);
            }
            SlotEvent::Cancel(waiter) => {
                self.queue.remove(waiter);
            }
            SlotEvent::Renew { lease, id, ttl } => self.renew_lease(now, lease, id, ttl, actions),
            SlotEvent::Touch(lease) => {
                if let Some(lease) = self.leases.get_mut(lease) {
                    lease.sign_of_life(now);
                }
            }
            SlotEvent::Attach { lease, is_attached } => {
                self.attach(now, lease, is_attached);
            }
            SlotEvent::Orphaned { lease, since } => {
                if let Some(lease) = self.leases.get_mut(lease) {
                    lease.orphaned(now, since);
                }
            }
            SlotEvent::Release { lease, confirm } => {
                self.release_lease(now, lease, confirm, actions)
            }
            SlotEvent::Revoke { lease, reason } => self.revoke(now, lease, reason, actions),
            SlotEvent::CallFinished {
                call,
                response: answer,
            } => {
                if let Some(called) = self.answered(now, call, answer, actions) {
                    self.refuse_answered(now, called, actions);
                }
            }
            SlotEvent::Wanted(wanted) => {
                self.report_kept(false, actions);
                self.want(now, Remote::new(now, wanted.mode, wanted.age));
            }
            SlotEvent::MayBeFree => self.turn = true,
            SlotEvent::Granted {
                hold,
                sequence: request,
                granted,
            } => self.granted(now, hold, request, granted),
            SlotEvent::SessionLost { session } => self.session_lost(now, session, actions),
            SlotEvent::Reconnected => {
                self.turn = true;
                if let Phase::Holding(hold) = &mut self.phase {
                    hold.doubt(now);
                }
            }
            SlotEvent::Tick => {}
            SlotEvent::Reconfigure(terms) => self.terms = terms,
            SlotEvent::Drain(reason) => self.drain(now, reason, actions),
            SlotEvent::Shutdown(farewell) => self.shut_down(now, farewell, actions),
        }
        self.settle(now, actions);
        self.answer_confirms(self.draining.unwrap_or(LossReason::Expired), actions);
    }

    /// Serves a new waiter at once if possible, and queues it otherwise.
    fn arrive(&mut self, now: Instant, waiter: Waiter, actions: &mut Vec<SlotAction>) {
        if let Some(reason) = self.draining {
            actions.push(SlotAction::Refuse {
                waiter: waiter.id,
                refusal: AcquireRefusal::Draining(reason),
            });
            return;
        }
        if let Phase::Holding(hold) = &self.phase
            && self.queue.is_empty()
            && let Admission::Granted(token) = self.admit(now, hold, &waiter)
        {
            self.report_kept(true, actions);
            self.grant(now, waiter, token, actions);
            return;
        }
        self.queue.push(waiter);
    }

    fn want(&mut self, now: Instant, remote: Remote) {
        self.used_at = None;
        let older = self.remote.filter(|known| known.since <= remote.since);
        self.remote = Some(Remote {
            noted: now,
            ..older.unwrap_or(remote)
        });
    }

    /// Takes steps until the state allows no more.
    fn settle(&mut self, now: Instant, actions: &mut Vec<SlotAction>) {
        while self.step(now, actions) {}
        if !self.is_answer_due() && self.refuse_timed_out(now, actions) {
            while self.step(now, actions) {}
        }
    }

    /// Takes one step. Returns whether another may follow.
    fn step(&mut self, now: Instant, actions: &mut Vec<SlotAction>) -> bool {
        if let Phase::Waiting { ask_at, .. } = &self.phase
            && self.call.is_none()
            && !self.turn
            && now < *ask_at
            && self.refuse_timed_out(now, actions)
        {
            return true;
        }
        let is_leaving = self.queue.is_empty() || self.draining.is_some();
        match &self.phase {
            Phase::Asking(_) | Phase::Releasing { .. } => false,
            Phase::Holding(_) => self.serve(now, actions),
            Phase::Free { retry_at } => {
                if !is_leaving
                    && self.call.is_none()
                    && retry_at.is_none_or(|retry_at| retry_at <= now)
                    && self.needs_call(now)
                {
                    self.ask_first(now, actions);
                }
                false
            }
            Phase::Waiting {
                attempt, ask_at, ..
            } => {
                // A place in the queue counts from the arrival of its waiter, so another first waiter needs its own.
                let is_other = self.placed_waiter(now).is_none_or(|first| {
                    let is_dated = attempt.is_placed && self.terms.order == QueueOrder::Fifo;
                    first.mode != attempt.mode || is_dated && first.arrived != attempt.arrived
                });
                if is_leaving || is_other {
                    self.phase = attempt.clone().abandoned(now, None);
                    return true;
                }
                if self.call.is_none() && (self.turn || *ask_at <= now) {
                    let attempt = attempt.clone();
                    self.ask_again(now, attempt, actions);
                }
                false
            }
            Phase::Abandoning { until, ask_at, .. } => {
                if self.call.is_some() {
                    return false;
                }
                if *until <= now {
                    self.end_abandoning(now);
                    return true;
                }
                if *ask_at <= now {
                    self.ask_abandon(now, actions);
                }
                false
            }
        }
    }

    /// Whether an acquire can help a waiter: one that waits, one that arrived after the last acquire began, or a try-lock whose
    /// second look is due.
    fn needs_call(&self, now: Instant) -> bool {
        self.queue.first_that_can_wait(now).is_some()
            || self.queue.last_arrival() > Some(self.asked_at)
            || self.queue.next_look(self.look).is_some_and(|at| at <= now)
    }

    /// The waiter that a place in the queue is for: the first one that can wait, or a try-lock if there is none.
    fn placed_waiter(&self, now: Instant) -> Option<&Waiter> {
        let first = self.queue.front()?;
        let waiting = self.queue.first_that_can_wait(now);
        Some(
            waiting
                .filter(|waiting| waiting.mode == first.mode)
                .unwrap_or(first),
        )
    }

    /// Whether a call is in flight whose answer decides about the first waiter.
    fn is_answer_due(&self) -> bool {
        let is_called = self.call.is_some();
        match &self.phase {
            Phase::Asking(_) | Phase::Releasing { .. } => true,
            Phase::Free { retry_at } => is_called && retry_at.is_none(),
            Phase::Abandoning { failures, .. } => is_called && *failures == 0,
            Phase::Holding(hold) => {
                let front = self.queue.front();
                is_called
                    && front.is_some_and(|front| {
                        let admission = self.admit(self.latest, hold, front);
                        matches!(admission, Admission::NeedsRenewal | Admission::Elsewhere)
                    })
            }
            Phase::Waiting { .. } => false,
        }
    }

    /// When the next [`SlotEvent::Tick`] is due at the latest; `None` if no timer runs.
    pub fn next_wake(&self) -> Option<Instant> {
        let waiters = self
            .queue
            .next_end(self.look())
            .filter(|_| !self.is_answer_due());
        let is_callable = self.call.is_none();
        let phase = match &self.phase {
            Phase::Asking(_) | Phase::Releasing { .. } => None,
            Phase::Free { .. } if self.queue.is_empty() => {
                self.use_forgotten_at().filter(|end| self.latest < *end)
            }
            Phase::Free { retry_at } => retry_at.filter(|_| is_callable),
            Phase::Waiting { ask_at, .. } => Some(*ask_at).filter(|_| is_callable),
            Phase::Abandoning { until, ask_at, .. } => {
                Some(*ask_at.min(until)).filter(|_| is_callable)
            }
            Phase::Holding(hold) => Some(self.hold_wake(hold)),
        };
        [waiters, phase, self.leases.next_end()]
            .into_iter()
            .flatten()
            .min()
    }

    fn hold_wake(&self, hold: &Hold) -> Instant {
        let mut wake = hold.deadline.instant();
        if let Some(renew) = self.renew_due() {
            wake = wake.min(renew);
        }
        if self.latest < self.reserved_until {
            wake = wake.min(self.reserved_until);
        } else if let Some(quiet) = self.quiet_until
            && self.latest < quiet
        {
            wake = wake.min(quiet);
        } else if self.leases.is_empty()
            && self.queue.is_empty()
            && self.call.is_none()
            && !self.is_confirming()
        {
            wake = wake.min(self.retained_until(hold));
        }
        wake
    }

    /// Whether the slot has nothing to do: no waiter, no hold and no call in flight. If room is needed, it can be dropped.
    pub fn is_unused(&self) -> bool {
        matches!(self.phase, Phase::Free { .. }) && self.call.is_none() && self.queue.is_empty()
    }

    /// Whether the slot is unused, and need not remember a use of the key for [`Terms::retain`].
    pub fn is_idle(&self) -> bool {
        self.is_unused() && !self.remembers_use(self.latest)
    }
}
