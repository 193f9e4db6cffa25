//! The leases that a hold serves.

use std::{sync::Arc, time::Duration};

use super::{event::SlotConfig, queue::Waiter};
use crate::{
    lease::{LeaseRef, LockMode, LossReason, RenewMode},
    name::Owner,
    time::{Deadline, Instant, Ttl},
    token::FencingToken,
};

/// How long the owner of a stream has to read that its lease is lost before the key is granted to another, unless it
/// asks for longer.
const NOTICE: Duration = Duration::from_millis(100);
/// The idle limit of a lease that neither `maxHold` nor an idle limit of the policy ends.
const DEFAULT_IDLE: Duration = Duration::from_mins(10);

/// An active lease.
#[derive(Clone, Debug)]
pub(super) struct Lease {
    pub(super) id: LeaseRef,
    pub(super) token: FencingToken,
    pub(super) mode: LockMode,
    pub(super) ttl: Ttl,
    pub(super) owner: Owner,
    pub(super) granted: Instant,
    /// [`Duration::MAX`] if it has no limit.
    max_hold: Duration,
    /// The deadline that its owner's last renewal set; `None` if the sidecar renews it.
    own: Option<Deadline>,
    /// When the sidecar stops renewing it because its owner may have died; `None` while nothing suggests that.
    lapse: Option<Deadline>,
    is_attached: bool,
    /// How long its owner needs to stop after a stream has reported the loss.
    notice: Duration,
    /// Whether its owner's process is watched and runs.
    pub(super) is_bound: bool,
    last_sign: Instant,
    /// The latest expiry that its owner received. The lease does not end sooner unless the owner ends it.
    promised_until: Instant,
    // The terms under which it was granted or last renewed.
    terms: Arc<SlotConfig>,
}

impl Lease {
    pub(super) fn granted(
        now: Instant,
        id: LeaseRef,
        token: FencingToken,
        waiter: Waiter,
        terms: Arc<SlotConfig>,
    ) -> Self {
        let Waiter {
            id: _,
            arrived: _,
            wait_until: _,
            max_hold,
            owner,
            ttl,
            mode,
            renew,
            is_attached,
            is_try: _,
        } = waiter;
        Self {
            id,
            token,
            mode,
            ttl,
            owner,
            granted: now,
            max_hold,
            own: (renew == RenewMode::Manual).then(|| Deadline::after(now, ttl)),
            lapse: None,
            is_attached,
            notice: NOTICE,
            is_bound: false,
            last_sign: now,
            promised_until: now,
            terms,
        }
    }

    /// When and why it ends, if the hold lasts that long.
    fn own_end(&self) -> (Instant, LossReason) {
        let cap = self.granted.saturating_add(self.max_hold);
        let mut end = (cap, LossReason::MaxHold);
        if let Some(own) = self.own.or(self.lapse)
            && own.instant() < end.0
        {
            end = (own.instant(), LossReason::NotRenewed);
        }
        if let Some(idle) = self.idle_end()
            && idle < end.0
        {
            end = (idle, LossReason::Idle);
        }
        end
    }

    fn idle_end(&self) -> Option<Instant> {
        if self.own.is_some() || self.is_attached || self.is_bound {
            return None;
        }
        let default = (self.max_hold == Duration::MAX).then_some(DEFAULT_IDLE);
        let limit = self.terms.idle.or(default)?;
        // Answers that were given while a stream was open remain valid after it closed.
        Some(
            self.last_sign
                .saturating_add(limit)
                .max(self.promised_until),
        )
    }

    /// Its latest possible end; the hold may end sooner.
    pub(super) fn end(&self) -> Instant {
        self.own_end().0
    }

    /// Until when its owner may rely on it, as known at `now`. A lease that the sidecar renews is valid for at most one
    /// ttl ahead, even if its hold lasts longer, but never for less than its owner was promised.
    pub(super) fn deadline(&self, now: Instant, hold: Deadline) -> Deadline {
        let mut end = self.end();
        if self.own.is_none() {
            end = end.min(Deadline::after(now, self.ttl).instant());
        }
        Deadline::at(end.max(self.promised_until).min(hold.instant()))
    }

    /// Notes that its owner received `until` as the expiry.
    pub(super) fn promise(&mut self, until: Instant) {
        self.promised_until = self.promised_until.max(until);
    }

    /// When the key may be granted to another after the lease ended at `now` without its owner's action. An owner on a
    /// stream is notified and has its notice. Any other relies on the latest expiry that it received.
    pub(super) fn stands_until(&self, now: Instant) -> Instant {
        if self.is_attached {
            self.promised_until.min(now.saturating_add(self.notice))
        } else {
            self.promised_until
        }
    }

    pub(super) fn extend_notice(&mut self, notice: Duration) {
        self.notice = self.notice.max(notice);
    }

    /// Whether a stream reports the end, and its owner stops so soon that a sidecar that ends can wait for it.
    pub(super) fn ends_promptly(&self) -> bool {
        self.is_attached && self.notice == NOTICE
    }

    /// Why it has ended at `now`; `None` if it has not.
    pub(super) fn end_reason(&self, now: Instant) -> Option<LossReason> {
        let (end, reason) = self.own_end();
        (now >= end).then_some(reason)
    }

    pub(super) fn sign_of_life(&mut self, now: Instant) {
        self.last_sign = now;
        self.lapse = None;
    }

    pub(super) fn attach(&mut self, now: Instant, is_attached: bool) {
        self.is_attached = is_attached;
        self.sign_of_life(now);
    }

    /// Notes that its owner has probably died, at `since` at the latest. The lease ends one ttl from now, but not before
    /// an expiry that the owner received. A later call shows that the owner is alive.
    pub(super) fn orphaned(&mut self, now: Instant, since: Instant) {
        let is_renewed_for_it = self.own.is_none() && !self.is_attached && !self.is_bound;
        if is_renewed_for_it && self.lapse.is_none() && self.last_sign <= since {
            let promised = Deadline::at(self.promised_until);
            self.lapse = Some(promised.max(Deadline::after(now, self.ttl)));
        }
    }

    /// Renews it for its owner, under the current terms.
    pub(super) fn renew(&mut self, now: Instant, ttl: Option<Ttl>, terms: Arc<SlotConfig>) {
        self.ttl = ttl.unwrap_or(self.ttl);
        self.terms = terms;
        self.sign_of_life(now);
        if let Some(own) = &mut self.own {
            // A smaller ttl does not shorten the lease, because the owner may miss the answer and rely on the earlier
            // one.
            *own = (*own).max(Deadline::after(now, self.ttl));
        }
    }

    /// The time for which the key is not granted after the lease ended without a release.
    pub(super) fn lock_delay(&self) -> Duration {
        self.terms.lock_delay
    }
}

/// The leases of one hold: one, or several in shared mode.
#[derive(Clone, Debug, Default)]
pub(super) struct Leases(Vec<Lease>);

impl Leases {
    pub(super) fn push(&mut self, lease: Lease) {
        self.0.push(lease);
    }

    pub(super) fn get(&self, id: LeaseRef) -> Option<&Lease> {
        self.0.iter().find(|lease| lease.id == id)
    }

    pub(super) fn get_mut(&mut self, id: LeaseRef) -> Option<&mut Lease> {
        self.0.iter_mut().find(|lease| lease.id == id)
    }

    pub(super) fn remove(&mut self, id: LeaseRef) -> Option<Lease> {
        let index = self.0.iter().position(|lease| lease.id == id)?;
        Some(self.0.swap_remove(index))
    }

    /// Removes a lease that has ended at `now`.
    pub(super) fn pop_ended(&mut self, now: Instant) -> Option<(Lease, LossReason)> {
        let (index, reason) = self
            .0
            .iter()
            .enumerate()
            .find_map(|(index, lease)| Some((index, lease.end_reason(now)?)))?;
        Some((self.0.swap_remove(index), reason))
    }

    pub(super) fn pop(&mut self) -> Option<Lease> {
        self.0.pop()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Lease> {
        self.0.iter()
    }

    /// When the next lease ends, if the hold lasts that long.
    pub(super) fn next_end(&self) -> Option<Instant> {
        self.0.iter().map(Lease::end).min()
    }

    /// When the last lease ends, if the hold lasts that long.
    pub(super) fn last_end(&self) -> Option<Instant> {
        self.0.iter().map(Lease::end).max()
    }

    pub(super) fn longest_ttl(&self) -> Option<Ttl> {
        self.0.iter().map(|lease| lease.ttl).max()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
