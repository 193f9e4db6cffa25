//! How leases, waits and holds end.

use std::{sync::Arc, time::Duration};

use super::{
    Slot,
    action::{AcquireRefusal, LeaseChange, RenewRefusal, SlotAction},
    confirm::Progress,
    event::{RenewId, ShutdownMode},
    leases::Lease,
    phase::{Hold, Phase},
};
use crate::{
    backend::Holder,
    lease::{LeaseRef, LossReason},
    time::{Instant, Ttl},
};

impl Slot {
    /// Marks as lost what has expired at `now`. Runs before an event at `now` is processed.
    pub(super) fn expire(&mut self, now: Instant, actions: &mut Vec<SlotAction>) {
        let Phase::Holding(hold) = &self.phase else {
            return;
        };
        let end = hold.deadline;
        while let Some((lease, reason)) = self.leases.pop_ended(now.min(end.instant())) {
            self.end_lease(now, &lease, reason, actions);
        }
        if end.has_passed(now) {
            self.hold_expired(now, actions);
        }
    }

    fn hold_expired(&mut self, now: Instant, actions: &mut Vec<SlotAction>) {
        let Phase::Holding(hold) = &self.phase else {
            return;
        };
        let delays = self.leases.iter().map(Lease::lock_delay);
        let delay = delays.max().unwrap_or_default();
        let quiet = self.quiet_until.max(Some(now.saturating_add(delay)));
        if let Some(quiet) = quiet.filter(|quiet| now < *quiet) {
            // The hold is left to expire at the backend, which then applies the lock delay; after a release it would
            // not. A call without an answer may have extended the hold, which would block this sidecar's own waiters,
            // so it is abandoned after the delay.
            self.phase = if self.call.is_some()
                || hold.doubted.is_some()
                || hold.unanswered_renewals > 0
                || hold.attempt.has_unanswered_acquire
            {
                hold.attempt.clone().abandoned_at(quiet, None)
            } else {
                Phase::Free { retry_at: None }
            };
        } else if self.call.is_some() || self.queue.is_empty() {
            // A renewal in flight may still extend the hold, so it is abandoned.
            self.phase = hold.attempt.clone().abandoned(now, None);
        } else {
            // The local waiters have no place in the backend's queue yet. The release gives them one before other
            // sidecars are notified.
            self.release_hold(now, actions);
        }
        self.lose_all(LossReason::Expired, actions);
    }

    /// Ends all leases, because their hold is lost.
    pub(super) fn lose_all(&mut self, reason: LossReason, actions: &mut Vec<SlotAction>) {
        while let Some(lease) = self.leases.pop() {
            self.report_lost(lease.id, reason, actions);
        }
        self.answer_confirms(reason, actions);
        // The backend applies the lock delay now that the hold is gone.
        self.quiet_until = None;
        self.reserved_until = Instant::default();
        self.remote = None;
    }

    /// Ends a lease without its owner's action. The hold is kept until the latest expiry that the owner received, and
    /// then for the lock delay.
    pub(super) fn end_lease(
        &mut self,
        now: Instant,
        lease: &Lease,
        reason: LossReason,
        actions: &mut Vec<SlotAction>,
    ) {
        self.left(now);
        // Such a hold is not retained, so that the key is free at that time and not `retain` later.
        self.used_at = None;
        if let Phase::Holding(hold) = &mut self.phase {
            hold.is_retained = false;
        }
        let until = lease.stands_until(now).max(now);
        self.reserved_until = self.reserved_until.max(until);
        self.keep_quiet(until, lease.lock_delay());
        self.report_lost(lease.id, reason, actions);
    }

    fn report_lost(&mut self, lease: LeaseRef, reason: LossReason, actions: &mut Vec<SlotAction>) {
        actions.push(SlotAction::LeaseChanged {
            lease,
            change: LeaseChange::Lost(reason),
        });
        self.refuse_renewals(lease, &RenewRefusal::Lost(reason), actions);
    }

    /// Notes that a lease has ended, and that the hold is idle if it was the last one.
    fn left(&mut self, now: Instant) {
        if self.leases.is_empty()
            && let Phase::Holding(hold) = &mut self.phase
        {
            hold.idle_since = now;
            self.used_at = Some(now);
        }
    }

    fn keep_quiet(&mut self, now: Instant, delay: Duration) {
        if !delay.is_zero() {
            self.quiet_until = self.quiet_until.max(Some(now.saturating_add(delay)));
        }
    }

    pub(super) fn release_lease(
        &mut self,
        now: Instant,
        lease: LeaseRef,
        confirm: bool,
        actions: &mut Vec<SlotAction>,
    ) {
        if self.leases.remove(lease).is_none() {
            return;
        }
        self.left(now);
        self.refuse_renewals(lease, &RenewRefusal::Unknown, actions);
        if confirm {
            self.confirms.push((lease, Progress::Asked));
        }
    }

    pub(super) fn revoke(
        &mut self,
        now: Instant,
        lease: LeaseRef,
        reason: LossReason,
        actions: &mut Vec<SlotAction>,
    ) {
        if let Some(revoked) = self.leases.remove(lease) {
            self.end_lease(now, &revoked, reason, actions);
        }
    }

    /// Marks the hold as unconfirmed if it belongs to the session: it remains at the backend, but only a renewal shows
    /// whether it still belongs to this sidecar.
    pub(super) fn session_lost(
        &mut self,
        now: Instant,
        session: u64,
        actions: &mut Vec<SlotAction>,
    ) {
        // A grant in this session may still be in flight. Session numbers increase.
        self.lost_session = self.lost_session.max(Some(session));
        if let Phase::Holding(hold) = &mut self.phase
            && hold.session == session
        {
            hold.doubt(now);
            self.make_uncertain(actions);
        }
    }

    /// Reports all leases as uncertain, unless that was done before.
    pub(super) fn make_uncertain(&mut self, actions: &mut Vec<SlotAction>) {
        let Phase::Holding(hold) = &mut self.phase else {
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

    pub(super) fn drain(
        &mut self,
        now: Instant,
        reason: LossReason,
        actions: &mut Vec<SlotAction>,
    ) {
        self.refuse_all(reason, actions);
        while let Some(lease) = self.leases.pop() {
            self.end_lease(now, &lease, reason, actions);
        }
    }

    /// Ends the slot because its process ends, which cannot wait for the leases to expire.
    pub(super) fn shut_down(
        &mut self,
        now: Instant,
        farewell: ShutdownMode,
        actions: &mut Vec<SlotAction>,
    ) {
        let reason = LossReason::Draining;
        let is_delayed = self.quiet_until.is_some_and(|quiet| now < quiet)
            || self
                .leases
                .iter()
                .any(|lease| !lease.lock_delay().is_zero());
        if farewell == ShutdownMode::Release && !is_delayed {
            self.refuse_all(reason, actions);
            self.lose_all(reason, actions);
            return;
        }
        let is_believed = is_delayed
            || now < self.reserved_until
            || self.leases.iter().any(|lease| !lease.ends_promptly());
        if is_believed && matches!(self.phase, Phase::Holding(_)) {
            self.refuse_all(reason, actions);
            self.phase = Phase::Free { retry_at: None };
            self.confirms_unanswered(&Arc::new(crate::BackendError::timeout()), actions);
            self.confirms.clear();
            self.lose_all(reason, actions);
        } else {
            self.drain(now, reason, actions);
        }
    }

    fn refuse_all(&mut self, reason: LossReason, actions: &mut Vec<SlotAction>) {
        self.draining = Some(reason);
        while let Some(waiter) = self.queue.pop() {
            actions.push(SlotAction::Refuse {
                waiter: waiter.id,
                refusal: AcquireRefusal::Draining(reason),
            });
        }
    }

    pub(super) fn renew_lease(
        &mut self,
        now: Instant,
        lease: LeaseRef,
        id: RenewId,
        ttl: Option<Ttl>,
        actions: &mut Vec<SlotAction>,
    ) {
        let terms = Arc::clone(&self.terms);
        let (Some(found), Phase::Holding(hold)) = (self.leases.get_mut(lease), &self.phase) else {
            actions.push(SlotAction::RenewFinished {
                id,
                result: Err(RenewRefusal::Unknown),
            });
            return;
        };
        found.renew(now, ttl, terms);
        if is_covered(now, hold, found.ttl) {
            let deadline = found.deadline(now, hold.deadline);
            found.promise(deadline.instant());
            actions.push(SlotAction::LeaseChanged {
                lease,
                change: LeaseChange::Renewed { deadline },
            });
            actions.push(SlotAction::RenewFinished {
                id,
                result: Ok(deadline),
            });
        } else {
            self.renewals.push((id, lease, now));
        }
    }

    /// Answers the callers whose renewals are covered by a successful renewal of the hold that began at `called`.
    pub(super) fn answer_renewals(
        &mut self,
        now: Instant,
        hold: &Hold,
        called: Instant,
        actions: &mut Vec<SlotAction>,
    ) {
        let leases = &mut self.leases;
        self.renewals.retain(|(id, lease, asked)| {
            let Some(found) = leases.get_mut(*lease) else {
                return false;
            };
            let is_answered = (*asked <= called && hold.attempt.ttl >= found.ttl)
                || is_covered(now, hold, found.ttl);
            if is_answered {
                let deadline = found.deadline(now, hold.deadline);
                found.promise(deadline.instant());
                actions.push(SlotAction::RenewFinished {
                    id: *id,
                    result: Ok(deadline),
                });
            }
            !is_answered
        });
    }

    fn refuse_renewals(
        &mut self,
        lease: LeaseRef,
        refusal: &RenewRefusal,
        actions: &mut Vec<SlotAction>,
    ) {
        self.renewals.retain(|(id, of, _)| {
            if *of == lease {
                actions.push(SlotAction::RenewFinished {
                    id: *id,
                    result: Err(refusal.clone()),
                });
            }
            *of != lease
        });
    }

    /// Refuses waiters after the answer to a call that began at `called`: those that had timed out by then, including
    /// the try-locks that arrived before the call. If a retry cannot help, refuses all.
    pub(super) fn refuse_answered(
        &mut self,
        now: Instant,
        called: Instant,
        actions: &mut Vec<SlotAction>,
    ) {
        if std::mem::take(&mut self.is_permanent_error) {
            while let Some(waiter) = self.queue.pop() {
                let refusal = self.refusal(now);
                actions.push(SlotAction::Refuse {
                    waiter: waiter.id,
                    refusal,
                });
            }
        } else if matches!(self.phase, Phase::Free { .. } | Phase::Waiting { .. })
            && self.has_answer()
        {
            self.refuse_timed_out(called, actions);
        }
    }

    /// Whether the backend has given an answer to refuse a waiter with.
    fn has_answer(&self) -> bool {
        self.last_error.is_some() || self.last_busy.is_some()
    }

    /// How long try-locks wait now. While this sidecar has the hold, no look at the backend can help them.
    pub(super) fn look(&self) -> Duration {
        match self.phase {
            Phase::Free { .. } | Phase::Asking(_) | Phase::Waiting { .. } => self.look,
            _ => Duration::ZERO,
        }
    }

    /// Refuses the waiters that had timed out at `end`, and the try-locks whose look was over. Returns whether there were any.
    pub(super) fn refuse_timed_out(&mut self, end: Instant, actions: &mut Vec<SlotAction>) -> bool {
        let (before, look) = (self.queue.len(), self.look());
        while let Some(waiter) = self.queue.pop_timed_out(end, look) {
            let refusal = self.refusal(self.latest);
            actions.push(SlotAction::Refuse {
                waiter: waiter.id,
                refusal,
            });
        }
        self.queue.len() < before
    }

    fn refusal(&self, now: Instant) -> AcquireRefusal {
        if let Phase::Holding(hold) = &self.phase {
            let holder = self.local_holder(now, hold);
            let retry_in = holder.as_ref().and_then(|holder| holder.expires_in);
            return AcquireRefusal::Held {
                holder,
                retry_in,
                is_overdue: false,
            };
        }
        // After a failed release no call is made until the end of the `minHold`, so the last error says nothing about now.
        if let Phase::Abandoning { attempt, .. } = &self.phase
            && now < attempt.rests_until
        {
            return AcquireRefusal::Held {
                holder: None,
                retry_in: Some(attempt.rests_until.saturating_since(now)),
                is_overdue: false,
            };
        }
        if let Some(error) = &self.last_error {
            return AcquireRefusal::Backend(Arc::clone(error));
        }
        let busy = self.last_busy.clone().unwrap_or_default();
        AcquireRefusal::Held {
            holder: busy.holder,
            retry_in: busy.retry_in,
            is_overdue: busy.is_overdue,
        }
    }

    fn local_holder(&self, now: Instant, hold: &Hold) -> Option<Holder> {
        let Some(lease) = self.leases.iter().next() else {
            // The owner of a lease that ended without its action may rely on it until then.
            return (now < self.reserved_until).then(|| Holder {
                owner: hold.attempt.owner.clone(),
                mode: hold.attempt.mode,
                token: Some(hold.token),
                held_for: None,
                expires_in: Some(self.reserved_until.saturating_since(now)),
                may_be_idle: false,
            });
        };
        Some(Holder {
            owner: lease.owner.clone(),
            mode: lease.mode,
            token: Some(hold.token),
            held_for: Some(now.saturating_since(lease.granted)),
            expires_in: Some(lease.deadline(now, hold.deadline).remaining(now)),
            may_be_idle: false,
        })
    }

    /// Ends an abandonment whose time has passed: nothing is left at the backend, even if it never confirmed that.
    pub(super) fn end_abandoning(&mut self, now: Instant) {
        let phase = std::mem::replace(&mut self.phase, Phase::Free { retry_at: None });
        if let Phase::Abandoning { then, .. } = phase {
            self.phase = Self::go_on(now, then);
        }
    }
}

/// Whether a lease can be renewed to `ttl` without a backend call: two thirds of what a renewal brings must be left.
fn is_covered(now: Instant, hold: &Hold, ttl: Ttl) -> bool {
    hold.doubted.is_none()
        && hold.ttl >= ttl
        && hold.deadline.remaining(now) >= hold.reach(ttl) / 3 * 2
}
