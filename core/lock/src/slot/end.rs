//! Ends leases and holds (by expiry, release, drain or shutdown), and renews leases.

use std::{sync::Arc, time::Duration};

use super::{
    Slot,
    action::{AcquireRefusal, LeaseChange, RenewRefusal, SlotAction},
    event::RenewId,
    leases::{ActiveLease, DEFAULT_NOTICE, EndedLease},
    phase::{Hold, SlotPhase},
};
use crate::{
    backend::Vacancy,
    lease::{LeaseRef, LockMode, LossReason},
    time::{Instant, Ttl},
};

impl Slot {
    /// Ends the leases and the hold that have expired by `now`. This runs before every event.
    pub(super) fn expire(&mut self, now: Instant, actions: &mut Vec<SlotAction>) {
        self.ended_leases.retain(|lease| now < lease.closed_until());

        let SlotPhase::Holding(hold) = &self.phase else {
            return;
        };

        // A lease that ended no later than the hold's deadline is lost for its own reason. If that
        // deadline has passed, the remaining leases are lost with the hold.
        let hold_deadline = hold.deadline;
        while let Some((lease, reason)) = self.leases.pop_ended(now.min(hold_deadline.instant())) {
            self.end_lease(now, &lease, reason, actions);
        }
        if hold_deadline.has_passed(now) {
            self.on_hold_expired(now, actions);
        }
    }

    /// Gives up a hold whose deadline has passed, and reports its leases as lost.
    fn on_hold_expired(&mut self, now: Instant, actions: &mut Vec<SlotAction>) {
        let SlotPhase::Holding(hold) = &self.phase else {
            return;
        };

        let lock_delay = self
            .leases
            .iter()
            .map(ActiveLease::lock_delay)
            .max()
            .unwrap_or_default();
        let delay_end = self
            .lock_delay_until()
            .max(Some(now.saturating_add(lock_delay)));

        if let Some(delay_end) = delay_end.filter(|delay_end| now < *delay_end) {
            // Let the hold expire at the backend, which applies the lock delay after an expiry but
            // not after a release. However, an unanswered call may have extended the hold, which
            // would block this sidecar's own waiters. In that case, abandon it after the delay.
            self.phase = if self.call_in_flight.is_some()
                || hold.unconfirmed_since.is_some()
                || hold.unanswered_renewals > 0
                || hold.attempt.has_unanswered_acquire
            {
                hold.attempt.clone().abandon_at(delay_end)
            } else {
                SlotPhase::Free { retry_at: None }
            };
        } else if self.call_in_flight.is_some() || self.queue.is_empty() {
            // Abandon the hold, because a renewal in flight may still extend it.
            self.phase = hold.attempt.clone().abandon_at(now);
        } else {
            // The local waiters have no queue entry at the backend yet. Release the hold instead of
            // abandoning it, because the release call also queues them before other sidecars are
            // notified.
            self.release_hold(now, actions);
        }

        self.lose_all_leases(LossReason::Expired, actions);
    }

    /// Reports all leases as lost because their hold is gone, and resets the state that belonged to
    /// the hold.
    pub(super) fn lose_all_leases(&mut self, reason: LossReason, actions: &mut Vec<SlotAction>) {
        while let Some(lease) = self.leases.pop() {
            self.report_lost(lease.id, reason, actions);
        }

        // With the hold gone, it is up to the backend to enforce the lock delay.
        self.ended_leases.clear();
        self.remote_waiter = None;
    }

    /// Ends a lease that its owner has not released. The hold is kept for as long as the owner may
    /// rely on the lease, and then for the lock delay.
    pub(super) fn end_lease(
        &mut self,
        now: Instant,
        lease: &ActiveLease,
        reason: LossReason,
        actions: &mut Vec<SlotAction>,
    ) {
        self.keep_closed(now, lease, lease.reserved_until(now).max(now));
        self.report_lost(lease.id, reason, actions);
    }

    /// Keeps the hold for a lease that has ended: until `reserved_until`, and then for its lock
    /// delay.
    fn keep_closed(&mut self, now: Instant, lease: &ActiveLease, reserved_until: Instant) {
        self.mark_idle_if_empty(now);

        // Do not retain the hold, so that the key becomes free right after the lock delay.
        self.last_used_at = None;
        if let SlotPhase::Holding(hold) = &mut self.phase {
            hold.is_retained = false;
        }

        self.ended_leases.push(EndedLease {
            id: lease.id,
            reserved_until,
            lock_delay: lease.lock_delay(),
        });
        self.vacate_if_unused(now);
    }

    /// Makes the hold vacant if it has no lease left, and stays closed for one that has ended
    /// (rule: Reasons). The default notice alone is too short to be worth a call, and a shared hold
    /// can serve further leases during a reservation.
    fn vacate_if_unused(&mut self, now: Instant) {
        if !self.leases.is_empty() {
            return;
        }

        let has_lock_delay = self.lock_delay_until().is_some();
        let is_reserved = self.reserved_until() > now.saturating_add(DEFAULT_NOTICE);
        let SlotPhase::Holding(hold) = &mut self.phase else {
            return;
        };

        hold.vacancy = if has_lock_delay {
            Some(Vacancy::LockDelay)
        } else if is_reserved && hold.attempt.mode == LockMode::Exclusive {
            Some(Vacancy::Reserved)
        } else {
            return;
        };
        hold.must_announce_vacancy = true;
    }

    /// Reports a lease as lost, and fails its pending renewals.
    fn report_lost(&mut self, lease: LeaseRef, reason: LossReason, actions: &mut Vec<SlotAction>) {
        actions.push(SlotAction::LeaseChanged {
            lease,
            change: LeaseChange::Lost(reason),
        });
        self.refuse_renewals(lease, &RenewRefusal::Lost(reason), actions);
    }

    /// Records that the hold became idle at `now`, if no leases remain.
    fn mark_idle_if_empty(&mut self, now: Instant) {
        if self.leases.is_empty()
            && let SlotPhase::Holding(hold) = &mut self.phase
        {
            hold.idle_since = now;
            self.last_used_at = Some(now);
        }
    }

    /// Ends a lease at its owner's request. Unknown leases are ignored.
    pub(super) fn release_lease(
        &mut self,
        now: Instant,
        lease: LeaseRef,
        actions: &mut Vec<SlotAction>,
    ) {
        if self.leases.remove(lease).is_none() {
            return;
        }

        self.mark_idle_if_empty(now);
        self.vacate_if_unused(now);
        self.refuse_renewals(lease, &RenewRefusal::Unknown, actions);
    }

    /// Like [`Self::release_lease`], but the key stays closed for the lease's lock delay.
    pub(super) fn release_with_delay(
        &mut self,
        now: Instant,
        lease: LeaseRef,
        actions: &mut Vec<SlotAction>,
    ) {
        let delayed = self.leases.get(lease);
        let delayed = delayed.filter(|it| !it.lock_delay().is_zero()).cloned();

        self.release_lease(now, lease, actions);
        if let Some(delayed) = delayed {
            self.keep_closed(now, &delayed, now);
        }
    }

    /// Ends the reservation of a lost lease, which starts its lock delay.
    pub(super) fn release_lost(&mut self, now: Instant, lease: LeaseRef) {
        if let Some(ended) = self.ended_leases.iter_mut().find(|it| it.id == lease) {
            ended.reserved_until = ended.reserved_until.min(now);
        }
    }

    /// Ends a lease at the driver's request. Unknown leases are ignored.
    pub(super) fn revoke(
        &mut self,
        now: Instant,
        lease: LeaseRef,
        reason: LossReason,
        actions: &mut Vec<SlotAction>,
    ) {
        let Some(mut revoked) = self.leases.remove(lease) else {
            return;
        };

        // A lease is broken because its owner hangs, and such an owner reads no `lost` event.
        if reason == LossReason::Broken {
            revoked.extend_notice(Duration::MAX);
        }
        self.end_lease(now, &revoked, reason, actions);
    }

    /// Marks the hold as unconfirmed if it belongs to the lost session. The hold remains at the
    /// backend, but only a renewal can show whether this sidecar still owns it.
    pub(super) fn on_session_lost(
        &mut self,
        now: Instant,
        session: u64,
        actions: &mut Vec<SlotAction>,
    ) {
        // Remember the session, because a grant from it may still be in flight. Session numbers
        // increase, so the highest one is enough.
        self.lost_session = self.lost_session.max(Some(session));

        if let SlotPhase::Holding(hold) = &mut self.phase
            && hold.session == session
        {
            hold.mark_unconfirmed(now);
            self.mark_uncertain(actions);
        }
    }

    /// Reports all leases as uncertain, unless they already are.
    pub(super) fn mark_uncertain(&mut self, actions: &mut Vec<SlotAction>) {
        let SlotPhase::Holding(hold) = &mut self.phase else {
            return;
        };

        if !std::mem::replace(&mut hold.is_uncertain, true) {
            for lease in self.leases.iter() {
                actions.push(SlotAction::LeaseChanged {
                    lease: lease.id,
                    change: LeaseChange::Uncertain,
                });
            }
        }
    }

    /// Refuses all waiters and ends all leases. The hold is released once no owner can rely on it.
    pub(super) fn drain(
        &mut self,
        now: Instant,
        reason: LossReason,
        actions: &mut Vec<SlotAction>,
    ) {
        self.start_draining(reason, actions);
        while let Some(lease) = self.leases.pop() {
            self.end_lease(now, &lease, reason, actions);
        }
    }

    /// Ends all leases because the process is about to exit, and can wait only for notices.
    pub(super) fn shut_down(&mut self, now: Instant, actions: &mut Vec<SlotAction>) {
        let reason = LossReason::Draining;
        let has_lock_delay = self
            .lock_delay_until()
            .is_some_and(|delay_end| now < delay_end)
            || self
                .leases
                .iter()
                .any(|lease| !lease.lock_delay().is_zero());
        let must_stay_locked = has_lock_delay
            || now < self.reserved_until()
            || self.leases.iter().any(|lease| !lease.is_attached);
        if must_stay_locked && matches!(self.phase, SlotPhase::Holding(_)) {
            // Forget the hold without releasing it, so that it expires at the backend.
            self.start_draining(reason, actions);
            self.phase = SlotPhase::Free { retry_at: None };
            self.lose_all_leases(reason, actions);
        } else {
            self.drain(now, reason, actions);
        }
    }

    /// Puts the slot into the draining state, and refuses all queued waiters.
    fn start_draining(&mut self, reason: LossReason, actions: &mut Vec<SlotAction>) {
        self.drain_reason = Some(reason);
        while let Some(waiter) = self.queue.pop() {
            actions.push(SlotAction::Refuse {
                waiter: waiter.id,
                refusal: AcquireRefusal::Draining(reason),
            });
        }
    }

    /// Renews a lease for its owner. Responds immediately if the hold lasts long enough, and
    /// otherwise after the hold's next renewal.
    pub(super) fn renew_lease(
        &mut self,
        now: Instant,
        lease: LeaseRef,
        id: RenewId,
        ttl: Option<Ttl>,
        actions: &mut Vec<SlotAction>,
    ) {
        let config = Arc::clone(&self.config);
        let new_ttl = self.leases.update(lease, |active| {
            active.renew(now, ttl, config);
            active.ttl
        });
        let (Some(ttl), SlotPhase::Holding(hold)) = (new_ttl, &self.phase) else {
            actions.push(SlotAction::RenewFinished {
                id,
                result: Err(RenewRefusal::Unknown),
            });
            return;
        };

        let report = |active: &mut ActiveLease| active.report_deadline(now, hold.deadline);
        if can_renew_locally(now, hold, ttl)
            && let Some(deadline) = self.leases.update(lease, report)
        {
            actions.push(SlotAction::LeaseChanged {
                lease,
                change: LeaseChange::Renewed { deadline },
            });
            actions.push(SlotAction::RenewFinished {
                id,
                result: Ok(deadline),
            });
        } else {
            self.pending_renewals.push((id, lease, now));
        }
    }

    /// Completes the pending lease renewals that are covered by a successful renewal of the hold,
    /// which started at `started_at`.
    pub(super) fn finish_renewals(
        &mut self,
        now: Instant,
        hold: &Hold,
        started_at: Instant,
        actions: &mut Vec<SlotAction>,
    ) {
        let leases = &mut self.leases;
        self.pending_renewals.retain(|(id, lease, requested_at)| {
            let Some(active) = leases.get(*lease) else {
                return false;
            };

            let is_covered = *requested_at <= started_at
                && hold.attempt.ttl >= active.ttl
                && hold.covers_min_hold();
            let is_finished = is_covered || can_renew_locally(now, hold, active.ttl);
            let report = |active: &mut ActiveLease| active.report_deadline(now, hold.deadline);
            if is_finished && let Some(deadline) = leases.update(*lease, report) {
                actions.push(SlotAction::RenewFinished {
                    id: *id,
                    result: Ok(deadline),
                });
            }
            !is_finished
        });
    }

    /// Fails all pending renewals of one lease.
    fn refuse_renewals(
        &mut self,
        lease: LeaseRef,
        refusal: &RenewRefusal,
        actions: &mut Vec<SlotAction>,
    ) {
        self.pending_renewals.retain(|(id, renewed_lease, _)| {
            if *renewed_lease == lease {
                actions.push(SlotAction::RenewFinished {
                    id: *id,
                    result: Err(refusal.clone()),
                });
            }
            *renewed_lease != lease
        });
    }

    /// Stops abandoning an attempt whose effects must have expired by now, even though the backend
    /// never confirmed that.
    pub(super) fn stop_abandoning(&mut self, now: Instant) {
        let phase = std::mem::replace(&mut self.phase, SlotPhase::Free { retry_at: None });
        if let SlotPhase::Abandoning { next, .. } = phase {
            self.phase = Self::resume_or_free(now, next);
        }
    }
}

/// Returns whether a lease can be renewed for `ttl` without a backend call. The hold must be
/// confirmed and cover its `minHold`, its ttl must be at least as long, and at least two thirds of
/// [`Hold::max_validity`] must remain.
fn can_renew_locally(now: Instant, hold: &Hold, ttl: Ttl) -> bool {
    hold.unconfirmed_since.is_none()
        && hold.covers_min_hold()
        && hold.ttl >= ttl
        && hold.deadline.remaining(now) >= hold.max_validity(ttl) / 3 * 2
}
