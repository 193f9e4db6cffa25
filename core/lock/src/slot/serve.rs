//! Grants leases from a hold, and decides when to renew or release the hold.

use std::{sync::Arc, time::Duration};

use super::{
    Slot,
    action::{BackendCall, SlotAction},
    leases::ActiveLease,
    phase::{Hold, RemoteWaiterState, SlotPhase},
    queue::LocalWaiter,
};
use crate::{
    backend::{HoldGrant, ReleaseRequest, RenewRequest},
    lease::{LeaseGrant, LeaseRef, LockMode, MAX_OVERTAKES, QueueOrder},
    name::HoldId,
    time::{Instant, Ttl},
    token::FencingToken,
};

/// The end of retention is rounded up to a multiple of this. Holds that become idle at about the
/// same time are then released together, in one write to the server and one iteration of the event
/// loop.
const RETENTION_GRANULARITY: Duration = Duration::from_millis(8);

/// How old a lease must be before its use is announced. A shorter one frees its key sooner than a
/// try-lock gives up, and its release would have to wait for the announcement.
const USE_ANNOUNCEMENT_DELAY: Duration = Duration::from_millis(5);

/// Whether the current hold can serve a waiter.
pub(super) enum Admission {
    /// The waiter can be granted a lease with this token.
    Granted(FencingToken),
    /// The waiter must wait for a lease, a reservation or the lock delay to end.
    Blocked,
    /// The hold must be renewed first.
    NeedsRenewal,
    /// This hold cannot serve the waiter. It must be released, and the key acquired again.
    NeedsReacquire,
}

impl Slot {
    /// Decides whether `hold` can serve `waiter` at `now`.
    pub(super) fn check_admission(
        &self,
        now: Instant,
        hold: &Hold,
        waiter: &LocalWaiter,
    ) -> Admission {
        if self.drain_reason.is_some()
            || self
                .lock_delay_until()
                .is_some_and(|delay_end| now < delay_end)
        {
            return Admission::Blocked;
        }

        // A reserved hold counts as in use, because an owner may not know yet that its lease has
        // ended.
        let is_free = self.leases.is_empty() && now >= self.reserved_until();

        // The hold cannot serve the waiter if the modes differ, if a remote waiter may go first,
        // or if it is vacant or has run out of tokens. Only a shared hold can get new ones with a
        // renewal.
        let token = hold.next_token();
        let needs_new_hold = hold.attempt.mode != waiter.mode
            || self.must_yield(hold, waiter)
            || self.may_have_missed_waiter(hold)
            || hold.vacancy.is_some()
            || (token.is_none() && hold.attempt.mode == LockMode::Exclusive);
        if needs_new_hold {
            return if is_free {
                Admission::NeedsReacquire
            } else {
                Admission::Blocked
            };
        }
        if !is_free && !waiter.mode.is_compatible(hold.attempt.mode) {
            return Admission::Blocked;
        }

        if hold.unconfirmed_since.is_some() {
            // The server may have lost the hold, so it must be acquired again or confirmed first.
            return if is_free {
                Admission::NeedsReacquire
            } else {
                Admission::NeedsRenewal
            };
        }
        let Some(token) = token.filter(|_| !hold.needs_new_token(waiter.arrived_at)) else {
            return Admission::NeedsRenewal;
        };
        if !hold.is_fresh_for(now, waiter.ttl) {
            return if is_free && hold.is_about_to_expire(now) {
                Admission::NeedsReacquire
            } else {
                Admission::NeedsRenewal
            };
        }

        Admission::Granted(token)
    }

    /// Handles the backend's notification that it has handed the key over to this slot's queue
    /// entry.
    ///
    /// `sequence` identifies the last request that the backend had processed. The hold lasts at
    /// least one ttl from the start of that request, so the slot can use it without another call.
    /// If the slot has sent a later request, little time remains, or a stranger may know the id,
    /// the notification counts only as a hint, and another acquire fetches the hold.
    pub(super) fn on_handover(
        &mut self,
        now: Instant,
        id: HoldId,
        sequence: u32,
        granted: HoldGrant,
    ) {
        let attempt = match &self.phase {
            SlotPhase::Acquiring(attempt) | SlotPhase::Waiting { attempt, .. } => attempt,
            SlotPhase::Releasing { next, .. } | SlotPhase::Abandoning { next, .. } => match next {
                Some(attempt) => attempt,
                None => return,
            },
            SlotPhase::Free { .. } | SlotPhase::Holding(_) => return,
        };
        if attempt.id != id {
            // The event is a duplicate, or its attempt is being abandoned.
            return;
        }

        self.may_be_free = true;
        if std::mem::replace(&mut self.may_id_be_public, true) {
            return;
        }

        let is_waiting =
            matches!(self.phase, SlotPhase::Waiting { .. }) && self.call_in_flight.is_none();
        if !is_waiting || attempt.sequence != sequence || attempt.has_unanswered_acquire {
            return;
        }
        let hold = Hold::new(now, attempt.clone(), granted);
        if !hold.is_fresh_for(now, attempt.ttl) {
            return;
        }

        // The backend granted the key to this attempt first, so the remote waiter cannot be older
        // than the local one.
        self.remote_waiter = granted.remote_waiter.map(|reported| {
            let remote = RemoteWaiterState::new(now, reported.mode, reported.age);
            let arrived_at = remote.arrived_at.max(attempt.arrived_at);
            RemoteWaiterState {
                arrived_at,
                ..remote
            }
        });

        self.may_be_free = false;
        self.last_busy = None;
        self.last_error = None;
        self.acquire_failures = 0;
        self.phase = SlotPhase::Holding(hold);
    }

    /// Returns whether a remote waiter must get the key before this local waiter.
    fn must_yield(&self, hold: &Hold, waiter: &LocalWaiter) -> bool {
        self.blocked_remote_since(hold)
            .is_some_and(|since| match self.config.order {
                QueueOrder::Fifo => since < waiter.arrived_at,
                QueueOrder::Any => hold.overtakes >= MAX_OVERTAKES,
            })
    }

    /// Returns whether a remote waiter may have queued without a hint (rule: Announced reuse). A
    /// shared hold learns of it from the renewal that precedes a later lease.
    fn may_have_missed_waiter(&self, hold: &Hold) -> bool {
        self.config.must_announce_reuse
            && !hold.attempt.may_reuse
            && hold.attempt.mode == LockMode::Exclusive
            && hold.leases_served > 0
    }

    /// Returns when the remote waiter arrived, if there is one whose mode conflicts with the hold.
    pub(super) fn blocked_remote_since(&self, hold: &Hold) -> Option<Instant> {
        let remote = self
            .remote_waiter
            .filter(|remote| !remote.mode.is_compatible(hold.attempt.mode))?;
        Some(remote.arrived_at)
    }

    /// Grants the waiter a lease from the hold.
    pub(super) fn grant(
        &mut self,
        now: Instant,
        waiter: LocalWaiter,
        token: FencingToken,
        actions: &mut Vec<SlotAction>,
    ) {
        let overtakes_remote = self.remote_waiter.is_some();
        let is_reuse = self.was_used_recently(now);
        let SlotPhase::Holding(hold) = &mut self.phase else {
            return;
        };

        hold.leases_served += 1;
        self.last_token = Some(hold.token);
        hold.is_retained = is_reuse && hold.attempt.may_idle;
        hold.overtakes = if overtakes_remote {
            hold.overtakes.saturating_add(1)
        } else {
            0
        };
        hold.attempt.owner = waiter.owner.clone();

        self.lease_count += 1;
        let lease_ref = LeaseRef(self.lease_count);
        let waiter_id = waiter.id;
        let waited = now.saturating_since(waiter.arrived_at);
        let mut lease = ActiveLease::new(now, lease_ref, token, waiter, Arc::clone(&self.config));
        let grant = LeaseGrant {
            lease: lease.id,
            token,
            mode: lease.mode,
            ttl: lease.ttl,
            deadline: lease.deadline(now, hold.deadline),
            waited,
        };

        lease.record_reported_expiry(grant.deadline.instant());
        self.leases.push(lease);
        actions.push(SlotAction::Grant {
            waiter: waiter_id,
            grant,
        });
    }

    /// Takes one step while the slot has a hold: grants a lease, releases the hold, or renews it.
    /// Returns whether another step may be possible.
    pub(super) fn serve(&mut self, now: Instant, actions: &mut Vec<SlotAction>) -> bool {
        let SlotPhase::Holding(hold) = &self.phase else {
            return false;
        };

        let admission = self
            .queue
            .front()
            .map(|front| self.check_admission(now, hold, front));
        match admission {
            Some(Admission::Granted(token)) => {
                if let Some(waiter) = self.queue.pop() {
                    self.grant(now, waiter, token, actions);
                }
                return true;
            }
            Some(Admission::NeedsReacquire) if self.call_in_flight.is_none() => {
                self.release_hold(now, actions);
                return true;
            }
            _ => {}
        }

        if self.call_in_flight.is_some() {
            return false;
        }
        if self.leases.is_empty() && self.is_release_due(now, hold) {
            self.release_hold(now, actions);
            return true;
        }

        let is_renewal_requested = matches!(admission, Some(Admission::NeedsRenewal))
            || !self.pending_renewals.is_empty()
            || hold.must_announce_vacancy;
        let is_renewal_due = self.renewal_due_at().is_some_and(|due| due <= now);
        // After a failed renewal, even a requested one waits for the backoff.
        if is_renewal_due || (is_renewal_requested && hold.renew_failures == 0) {
            self.renew_hold(now, actions);
        }
        false
    }

    /// Returns whether a hold without leases should be released now.
    fn is_release_due(&self, now: Instant, hold: &Hold) -> bool {
        if now < self.closed_until() {
            return false;
        }
        if self.drain_reason.is_some() {
            return true;
        }
        if !self.queue.is_empty() {
            return false;
        }

        hold.leases_served == 0
            || !hold.is_retained
            || self.blocked_remote_since(hold).is_some()
            || now >= self.retained_until(hold)
    }

    /// Returns whether the slot has a retained hold that currently serves no lease.
    pub(super) fn is_retaining_idle_hold(&self) -> bool {
        matches!(&self.phase, SlotPhase::Holding(hold) if hold.is_retained)
            && self.leases.is_empty()
    }

    /// Returns whether this sidecar used the key within the last `retain`, and no other sidecar is
    /// known to have held or wanted it since.
    pub(super) fn was_used_recently(&self, now: Instant) -> bool {
        self.recent_use_ends_at().is_some_and(|end| now < end)
    }

    /// Returns when the last use of the key stops counting as recent.
    pub(super) fn recent_use_ends_at(&self) -> Option<Instant> {
        let used_at = self.last_used_at.filter(|_| self.drain_reason.is_none())?;
        Some(used_at.saturating_add(self.config.retain))
    }

    /// Returns when the retention of an idle hold ends: `retain` after it became idle, rounded up
    /// to [`RETENTION_GRANULARITY`] if that adds at most a tenth to `retain`.
    pub(super) fn retained_until(&self, hold: &Hold) -> Instant {
        let until = hold.idle_since.saturating_add(self.config.retain);
        if self.config.retain < 10 * RETENTION_GRANULARITY {
            return until;
        }
        until.round_up(RETENTION_GRANULARITY)
    }

    /// Returns when the hold is no longer needed: at the end of its last lease or of its retention,
    /// but not before the end of the lock delay.
    fn needed_until(&self, hold: &Hold) -> Instant {
        let end = self
            .leases
            .last_end()
            .unwrap_or_else(|| self.retained_until(hold));
        end.max(self.lock_delay_until().unwrap_or_default())
    }

    /// Returns when the next renewal is due, or `None` if the hold needs none or a call is in
    /// flight.
    pub(super) fn renewal_due_at(&self) -> Option<Instant> {
        let SlotPhase::Holding(hold) = &self.phase else {
            return None;
        };

        let is_renewal_requested =
            !self.pending_renewals.is_empty() || (self.leases.is_empty() && !self.queue.is_empty());
        // A renewal also verifies that the hold still exists, so it is sent even if all leases end
        // before the hold's deadline.
        let is_needed = is_renewal_requested
            || !self.leases.is_empty()
            || self.needed_until(hold) > hold.deadline.instant();

        let announce_at = self.use_announcement_at(hold);
        let due_at = announce_at.map_or(hold.renew_at, |at| at.min(hold.renew_at));

        // An uncertain hold must be confirmed, even if it already lasts long enough.
        (self.call_in_flight.is_none() && (is_needed || hold.is_uncertain)).then_some(due_at)
    }

    /// Returns when to tell a remote waiter that the hold is not idle, if that is needed (rule:
    /// Announced use). After a failed renewal, it waits for the regular retry.
    fn use_announcement_at(&self, hold: &Hold) -> Option<Instant> {
        if !hold.is_marked_idle || hold.renew_failures > 0 {
            return None;
        }

        self.blocked_remote_since(hold)?;
        let lease = self.leases.iter().next()?;
        Some(lease.granted_at.saturating_add(USE_ANNOUNCEMENT_DELAY))
    }

    /// Starts a renewal. It raises the ttl to cover all leases and the first waiter, and requests a
    /// new token if that waiter needs one.
    ///
    /// A retry requests no token. A backend may be able to extend the hold but not to assign a
    /// token, and a waiter must not cost the existing leases.
    fn renew_hold(&mut self, now: Instant, actions: &mut Vec<SlotAction>) {
        let announces_use = matches!(
            &self.phase,
            SlotPhase::Holding(hold) if self.use_announcement_at(hold).is_some()
        );
        let SlotPhase::Holding(hold) = &mut self.phase else {
            return;
        };

        // Once the call is sent, other sidecars may take the hold for one in use, and would skip
        // their work while it is retained (invariant: Prompt release).
        if announces_use {
            hold.attempt.may_idle = false;
            hold.is_retained = false;
        }
        let ends_retention = hold.is_marked_idle && !hold.attempt.may_idle;

        // A heartbeat may be older than the call, and would then give less than the whole ttl.
        let bypasses_heartbeat = ends_retention || !hold.covers_min_hold();

        let front = self.queue.front();
        let needs_new_token = front.is_some_and(|front| {
            front.mode == hold.attempt.mode
                && hold.vacancy.is_none()
                && hold.renew_failures == 0
                && hold.needs_new_token(front.arrived_at)
        });
        let needed_ttl = self.leases.longest_ttl().max(front.map(|front| front.ttl));
        hold.is_awaiting_token = needs_new_token;
        hold.must_announce_vacancy = false;

        let attempt = &mut hold.attempt;
        attempt.ttl = attempt.ttl.max(needed_ttl.unwrap_or(attempt.ttl));
        attempt.last_call_at = now;
        let ttl = attempt.ttl;

        // The last lease that a shared hold has granted may have ended before the others.
        if let Some(lease) = self.leases.representative() {
            attempt.owner = lease.owner.clone();
        }

        // The call's timeout must leave time for a retry, even if the server keeps the hold for
        // less than the ttl.
        let effective_ttl =
            Ttl::try_new(hold.server_ttl).map_or(ttl, |server_ttl| server_ttl.min(ttl));
        let request = RenewRequest {
            key: self.key.clone(),
            hold: attempt.id,
            mode: attempt.mode,
            token: hold.token,
            ttl,
            owner: attempt.owner.clone(),
            needs_new_token,
            bypasses_heartbeat,
            ends_retention,
            vacancy: hold.vacancy,
        };
        self.start_call(now, BackendCall::Renew(request), effective_ttl, actions);
    }

    /// Releases the hold. If a local waiter is queued, the same call acquires the key for it.
    ///
    /// If one of the hold's acquires is unanswered, it could reach the backend after the release
    /// and lock the key without an owner. The hold is then abandoned instead, which prevents late
    /// calls from taking effect.
    pub(super) fn release_hold(&mut self, now: Instant, actions: &mut Vec<SlotAction>) {
        if let SlotPhase::Holding(hold) = &self.phase
            && hold.attempt.has_unanswered_acquire
        {
            self.phase = hold.attempt.clone().abandon_at(now);
            self.remote_waiter = None;
            return;
        }

        let SlotPhase::Holding(hold) = &self.phase else {
            return;
        };
        let is_yielding = self.blocked_remote_since(hold).is_some();
        let remaining_min_hold = hold.attempt.min_hold_until.saturating_since(now);
        // Skip the next acquire if the key stays closed for the rest of a `minHold`.
        let next = remaining_min_hold
            .is_zero()
            .then(|| self.new_attempt(now, is_yielding))
            .flatten();

        let SlotPhase::Holding(hold) = &mut self.phase else {
            return;
        };
        let request = ReleaseRequest {
            key: self.key.clone(),
            hold: hold.attempt.id,
            mode: hold.attempt.mode,
            token: hold.token,
            next: next.as_ref().map(|(_, request)| request.clone()),
            remaining_min_hold,
        };

        let ttl = hold.attempt.ttl;
        let attempt = hold.attempt.clone();
        self.phase = SlotPhase::Releasing {
            attempt,
            next: next.map(|(next_attempt, _)| next_attempt),
        };
        self.remote_waiter = None;
        self.start_call(now, BackendCall::Release(request), ttl, actions);
    }

    /// Returns the delay after a failed renewal. It is short enough to allow several retries before
    /// the deadline.
    pub(super) fn renew_backoff(&mut self, server_ttl: Duration, failures: u32) -> Duration {
        let backoff = super::event::Backoff {
            initial: server_ttl / 20,
            max: server_ttl / 6,
            factor: 2,
            is_jittered: true,
        };
        self.jitter.backoff_delay(backoff, failures)
    }
}
