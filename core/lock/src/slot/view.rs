//! Methods that read a slot's state or annotate a lease or a call, without going through an event.

use std::{sync::Arc, time::Duration};

use super::{
    BackendCall, Slot,
    event::WaiterId,
    leases::{ActiveLease, EndedLease},
    phase::SlotPhase,
};
use crate::{
    backend::{BackendError, BusyReason},
    lease::{LeaseRef, LeaseState, LeaseView, LockMode, LossReason},
    name::HoldId,
    time::{Deadline, Instant},
    token::{BackendToken, TOKENS_PER_MILLISECOND},
};

/// A snapshot of a slot's state, for display.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SlotView {
    /// The active leases.
    pub leases: Vec<(LeaseRef, LeaseView)>,
    /// The number of waiting callers.
    pub waiters: u32,
    /// Whether there is a valid hold, with or without leases.
    pub is_held: bool,
    /// Why the slot would refuse an exclusive try-lock without calling the backend, if it would.
    pub busy_reason: Option<BusyReason>,
}

impl Slot {
    /// Returns the state of a lease at `now`, or `None` if the slot does not have it. The slot
    /// forgets a lease when it ends; the driver remembers ended leases.
    pub fn lease(&self, now: Instant, lease: LeaseRef) -> Option<LeaseView> {
        let now = self.latest_instant.max(now);
        let SlotPhase::Holding(hold) = &self.phase else {
            return None;
        };
        let lease = self.leases.get(lease)?;
        Some(lease_view(now, lease, hold.deadline, hold.is_uncertain))
    }

    /// Records that a deadline from [`Slot::lease`] was reported to the lease's owner, in a
    /// response or on a stream. The slot records the deadlines of grants and renewals by itself.
    pub fn record_reported_expiry(&mut self, lease: LeaseRef, until: Deadline) {
        self.leases
            .update(lease, |it| it.record_reported_expiry(until.instant()));
    }

    /// Records that the owner opened or closed a stream. Unlike [`super::SlotEvent::Attach`], this
    /// does not advance the state machine, so the driver can call it while it is completing a
    /// grant.
    pub fn attach(&mut self, now: Instant, lease: LeaseRef, is_attached: bool) {
        let now = self.latest_instant.max(now);
        self.leases.update(lease, |it| it.attach(now, is_attached));
    }

    /// Raises the lease's notice: how long the key stays closed after a stream has reported the
    /// lease as lost. The notice never extends past the reported expiry.
    pub fn extend_notice(&mut self, lease: LeaseRef, notice: Duration) {
        self.leases.update(lease, |it| it.extend_notice(notice));
    }

    /// Changes the maximum lifetime of a lease, which counts from its grant. The lease still lasts
    /// until its reported expiry, and one that has ended by `now` stays ended. The driver must send
    /// an event afterwards, because the slot's next wake-up may have changed.
    pub fn set_max_hold(&mut self, now: Instant, lease: LeaseRef, max_hold: Duration) {
        let now = self.latest_instant.max(now);
        self.leases.update(lease, |lease| {
            if lease.end_reason(now).is_none() {
                lease.set_max_hold(max_hold);
            }
        });
    }

    /// Makes an exclusive lease the last one that its hold serves, and keeps the key closed for
    /// `min_hold` from `now`. This replaces the `min_hold` of an earlier call.
    ///
    /// Returns the id of the hold, which from now on identifies this lease alone, or `None` if the
    /// slot does not have the lease. The hold may not last as long as `min_hold`, so the driver
    /// must check [`Slot::is_fresh`] before it sends the grant.
    pub fn seal(&mut self, now: Instant, lease: LeaseRef, min_hold: Duration) -> Option<HoldId> {
        self.leases.get(lease)?;
        let SlotPhase::Holding(hold) = &mut self.phase else {
            return None;
        };

        hold.leases_served = TOKENS_PER_MILLISECOND;
        hold.is_retained = false;
        hold.attempt.min_hold_until = if min_hold.is_zero() {
            Instant::default()
        } else {
            // Add a margin, because servers count in whole milliseconds.
            now.saturating_add(min_hold + Deadline::GRANULARITY)
        };

        Some(hold.attempt.id)
    }

    /// Handles [`super::SlotEvent::SealHold`].
    pub(super) fn seal_hold(&mut self) {
        if let SlotPhase::Holding(hold) = &mut self.phase
            && hold.attempt.mode == LockMode::Exclusive
        {
            hold.leases_served = TOKENS_PER_MILLISECOND;
            hold.is_retained = false;
        }
    }

    /// Returns the id of the slot's hold, or `None` if it has none.
    pub const fn hold_id(&self) -> Option<HoldId> {
        match &self.phase {
            SlotPhase::Holding(hold) => Some(hold.attempt.id),
            _ => None,
        }
    }

    /// Returns the last confirmed token of the slot's hold, or `None` if it has none.
    pub const fn hold_token(&self) -> Option<BackendToken> {
        match &self.phase {
            SlotPhase::Holding(hold) => Some(hold.token),
            _ => None,
        }
    }

    /// Returns whether the grant of a lease may be sent to its owner at `now` (rule: Fresh grants).
    /// If not, the driver must renew the lease first.
    pub fn is_fresh(&self, now: Instant, lease: LeaseRef) -> bool {
        let (Some(lease), SlotPhase::Holding(hold)) = (self.leases.get(lease), &self.phase) else {
            return false;
        };

        // `maxHold` and the idle limit are left out, because the caller or the policy chose them.
        let deadline = lease
            .manual_deadline
            .map_or(hold.deadline, |manual| manual.min(hold.deadline));
        deadline.remaining(now) >= Deadline::validity(lease.ttl) / 2 && hold.covers_min_hold()
    }

    /// Returns why the deadline of a lease is near, for an owner that gives the lease up because of
    /// that. Returns `None` if the lease is being renewed normally.
    pub fn impending_loss(&self, now: Instant, lease: LeaseRef) -> Option<LossReason> {
        let (Some(lease), SlotPhase::Holding(hold)) = (self.leases.get(lease), &self.phase) else {
            return None;
        };

        // Renewals start when two thirds of the ttl remain.
        let soon = now.saturating_add(lease.ttl.as_duration() / 2);
        let is_overdue = hold.is_uncertain || hold.deadline.has_passed(soon);
        lease
            .end_reason(soon.min(hold.deadline.instant()))
            .or(is_overdue.then_some(LossReason::Expired))
    }

    /// Returns until when the key stays closed for the owners of lost leases, including the lock
    /// delay. The result is in the past if it does not.
    pub fn closed_until(&self) -> Instant {
        let ends = self.ended_leases.iter().map(EndedLease::closed_until);
        ends.max().unwrap_or_default()
    }

    /// Returns the end of the lock delay, during which no waiter is served.
    pub(super) fn lock_delay_until(&self) -> Option<Instant> {
        let ended = self.ended_leases.iter();
        ended
            .filter(|lease| !lease.lock_delay.is_zero())
            .map(EndedLease::closed_until)
            .max()
    }

    /// Returns the error of the slot's last backend call, if that has failed.
    pub const fn last_error(&self) -> Option<&Arc<BackendError>> {
        self.last_error.as_ref()
    }

    /// Returns the error that keeps the waiters from being served. Returns `None` if the last call
    /// has succeeded, or if this sidecar itself keeps the key closed.
    pub fn blocking_error(&self) -> Option<&Arc<BackendError>> {
        let obstacle = self.local_busy_info(self.latest_instant, LockMode::Exclusive);
        self.last_error().filter(|_| obstacle.is_none())
    }

    /// Returns the deadline of the slot's hold, or `None` if it has none.
    pub const fn hold_deadline(&self) -> Option<Deadline> {
        match &self.phase {
            SlotPhase::Holding(hold) => Some(hold.deadline),
            _ => None,
        }
    }

    /// Records that the driver has held back the slot's current call, and sends it at `now`. The
    /// deadline then counts from `now`, and the age of a queue entry in `call` includes the delay.
    pub fn record_delayed_call(&mut self, now: Instant, call: &mut BackendCall) {
        let Some((_, started_at)) = &mut self.call_in_flight else {
            return;
        };
        let delay = now.saturating_since(*started_at);
        *started_at = started_at.saturating_add(delay);

        let (attempt, acquire) = match (&mut self.phase, call) {
            (SlotPhase::Holding(hold), BackendCall::Renew(_)) => (&mut hold.attempt, None),
            (SlotPhase::Acquiring(attempt), BackendCall::Acquire(request)) => {
                (attempt, Some(request))
            }
            (
                SlotPhase::Releasing {
                    next: Some(attempt),
                    ..
                },
                BackendCall::Release(request),
            ) => (attempt, request.next.as_mut()),
            _ => return,
        };

        attempt.last_call_at = *started_at;
        attempt.last_call_delay += delay;
        if let Some(entry) = acquire.and_then(|request| request.queue_entry.as_mut()) {
            entry.age += delay;
        }
    }

    /// Returns until when the key is reserved for owners that may still rely on a lease that the
    /// sidecar has ended. The instant is in the past if there is no such owner.
    pub fn reserved_until(&self) -> Instant {
        let ends = self.ended_leases.iter().map(|lease| lease.reserved_until);
        ends.max().unwrap_or_default()
    }

    /// Returns a snapshot of the slot at `now`.
    pub fn view(&self, now: Instant) -> SlotView {
        let now = self.latest_instant.max(now);
        let (leases, is_held) = match &self.phase {
            SlotPhase::Holding(hold) => {
                let leases = self.leases.iter().map(|lease| {
                    (
                        lease.id,
                        lease_view(now, lease, hold.deadline, hold.is_uncertain),
                    )
                });
                (leases.collect(), !hold.deadline.has_passed(now))
            }
            _ => (Vec::new(), false),
        };

        SlotView {
            leases,
            waiters: u32::try_from(self.queue.len()).unwrap_or(u32::MAX),
            is_held,
            busy_reason: self
                .local_busy_info(now, LockMode::Exclusive)
                .map(|busy| busy.reason),
        }
    }

    /// Returns the number of waiters ahead of `waiter`, including remote ones as far as they are
    /// known.
    ///
    /// Returns `None` if it is not waiting, or if it is first in the queue and its first acquire is
    /// still in flight, since the key may turn out to be free.
    pub fn waiters_ahead(&self, waiter: WaiterId) -> Option<u32> {
        let local = u32::try_from(self.queue.position(waiter)?).unwrap_or(u32::MAX);
        let remote = match &self.phase {
            SlotPhase::Waiting { ahead, .. } => ahead.unwrap_or(0),
            SlotPhase::Acquiring(attempt)
            | SlotPhase::Releasing {
                next: Some(attempt),
                ..
            } if local == 0 && attempt.failures == 0 => return None,
            _ => 0,
        };
        Some(local.saturating_add(remote))
    }
}

/// Builds the view of a lease at `now`. The state is always computed from the clock, because a
/// stored flag would be stale after the process was paused.
fn lease_view(
    now: Instant,
    lease: &ActiveLease,
    hold_deadline: Deadline,
    is_uncertain: bool,
) -> LeaseView {
    let state = match lease.end_reason(now) {
        Some(reason) => LeaseState::Lost(reason),
        None if hold_deadline.has_passed(now) => LeaseState::Lost(LossReason::Expired),
        None if is_uncertain => LeaseState::Uncertain,
        None => LeaseState::Held,
    };

    LeaseView {
        state,
        token: lease.token,
        mode: lease.mode,
        ttl: lease.ttl,
        deadline: lease.deadline(now, hold_deadline),
        granted_at: lease.granted_at,
    }
}
