//! The state of a slot as callers and streams see it.

use std::time::Duration;

use super::{Slot, SlotView, event::WaiterId, leases::Lease, phase::Phase};
use crate::{
    lease::{LeaseRef, LeaseState, LeaseView, LossReason},
    name::HoldId,
    time::{Deadline, Instant},
    token::LEASES_PER_HOLD,
};

impl Slot {
    /// The state of a lease at `now`; `None` if the slot does not have it. The slot forgets a lease once it has
    /// reported the end, which the registry remembers.
    pub fn lease(&self, now: Instant, lease: LeaseRef) -> Option<LeaseView> {
        let now = self.latest.max(now);
        let Phase::Holding(hold) = &self.phase else {
            return None;
        };
        let lease = self.leases.get(lease)?;
        Some(view(now, lease, hold.deadline, hold.is_uncertain))
    }

    /// Notes that the owner of a lease received `until`, a deadline from [`Slot::lease`], in an answer or on a stream.
    /// The slot itself notes the deadlines of grants and answers to renewals.
    pub fn record_reported_expiry(&mut self, lease: LeaseRef, until: Deadline) {
        if let Some(lease) = self.leases.get_mut(lease) {
            lease.promise(until.instant());
        }
    }

    /// Does the same as [`super::Event::Attach`], but without the steps that follow an event, for a grant that is
    /// answered in this same step.
    pub fn attach(&mut self, now: Instant, lease: LeaseRef, is_attached: bool) {
        if let Some(lease) = self.leases.get_mut(lease) {
            lease.attach(self.latest.max(now), is_attached);
        }
    }

    /// Notes that the process of a lease's owner is watched. While it runs, neither the idle limit nor a reset connection
    /// ends the lease. The caller releases the lease when the process ends.
    pub fn bind(&mut self, lease: LeaseRef) {
        if let Some(lease) = self.leases.get_mut(lease) {
            lease.is_bound = true;
        }
    }

    /// Keeps the key closed for `notice` after a stream has reported the loss of this lease, but not beyond the latest expiry
    /// that its owner received.
    pub fn extend_notice(&mut self, lease: LeaseRef, notice: Duration) {
        if let Some(lease) = self.leases.get_mut(lease) {
            lease.extend_notice(notice);
        }
    }

    /// Makes an exclusive lease the last one of its hold, and keeps the key closed until `min_hold` has passed since its grant. Returns
    /// the id of the hold, which therefore stands for this lease alone; `None` if the slot does not have the lease. An event must follow
    /// if there is a `min_hold`.
    pub fn seal(&mut self, lease: LeaseRef, min_hold: Duration) -> Option<HoldId> {
        let (lease, Phase::Holding(hold)) = (self.leases.get(lease)?, &mut self.phase) else {
            return None;
        };
        hold.served = LEASES_PER_HOLD;
        hold.is_retained = false;
        if !min_hold.is_zero() {
            // The ttl covers it only from the last call on, and a hold that served other leases is older than this grant.
            if hold.token.lease(0) != Some(lease.token) {
                hold.renew_at = lease.granted;
            }
            // Servers count in whole milliseconds.
            let until = lease.granted.saturating_add(min_hold);
            hold.attempt.rests_until = until.saturating_add(Deadline::GRANULARITY);
        }
        Some(hold.attempt.id)
    }

    /// The state of the slot at `now`.
    pub fn view(&self, now: Instant) -> SlotView {
        let now = self.latest.max(now);
        let (leases, is_held) = match &self.phase {
            Phase::Holding(hold) => {
                let leases = self.leases.iter();
                let leases = leases
                    .map(|lease| (lease.id, view(now, lease, hold.deadline, hold.is_uncertain)));
                (leases.collect(), !hold.deadline.has_passed(now))
            }
            _ => (Vec::new(), false),
        };
        SlotView {
            leases,
            waiters: u32::try_from(self.queue.len()).unwrap_or(u32::MAX),
            is_held,
            is_reserved: is_held && now < self.reserved_until,
        }
    }

    /// The number of waiters ahead of this one, local and (as far as known) remote. `None` if it does not wait, or
    /// while the backend is asked for the first time whether the key is free.
    pub fn ahead(&self, waiter: WaiterId) -> Option<u32> {
        let local = u32::try_from(self.queue.position(waiter)?).unwrap_or(u32::MAX);
        let remote = match &self.phase {
            Phase::Waiting { ahead, .. } => ahead.unwrap_or(0),
            Phase::Asking(attempt)
            | Phase::Releasing {
                next: Some(attempt),
                ..
            } if local == 0 && attempt.failures == 0 => return None,
            _ => 0,
        };
        Some(local.saturating_add(remote))
    }
}

/// Computes the state from the clock each time, because a stored flag would be wrong after a pause.
fn view(now: Instant, lease: &Lease, hold: Deadline, is_uncertain: bool) -> LeaseView {
    let state = match lease.end_reason(now) {
        Some(reason) => LeaseState::Lost(reason),
        None if hold.has_passed(now) => LeaseState::Lost(LossReason::Expired),
        None if is_uncertain => LeaseState::Uncertain,
        None => LeaseState::Held,
    };
    LeaseView {
        state,
        token: lease.token,
        mode: lease.mode,
        ttl: lease.ttl,
        deadline: lease.deadline(now, hold),
        granted: lease.granted,
    }
}
