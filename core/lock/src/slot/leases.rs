//! The leases that a hold serves.

use std::{sync::Arc, time::Duration};

use super::{event::SlotConfig, queue::LocalWaiter};
use crate::{
    lease::{LeaseKind, LeaseRef, LockMode, LossReason, RenewMode},
    name::Owner,
    time::{Deadline, Instant, Ttl},
    token::FencingToken,
};

/// How long the key stays closed after a stream has reported a lease as lost, so that the owner can
/// react. An owner may request a longer notice.
pub(super) const DEFAULT_NOTICE: Duration = Duration::from_millis(100);

/// How long an owner may stay inactive before its lease ends, if the policy sets neither an idle
/// limit nor `maxHold`.
const DEFAULT_IDLE_LIMIT: Duration = Duration::from_mins(10);

/// A lease that has been granted and has not ended yet.
#[derive(Clone, Debug)]
pub(super) struct ActiveLease {
    pub(super) id: LeaseRef,
    pub(super) token: FencingToken,
    kind: LeaseKind,
    pub(super) mode: LockMode,
    pub(super) ttl: Ttl,
    pub(super) owner: Owner,
    pub(super) granted_at: Instant,
    /// The maximum lifetime, or [`Duration::MAX`] for no limit.
    max_hold: Duration,
    /// The deadline set by the grant or the owner's last renewal, or `None` if the sidecar renews
    /// the lease.
    pub(super) manual_deadline: Option<Deadline>,
    /// When the lease ends because its owner has probably died, or `None` if nothing suggests that.
    orphan_deadline: Option<Deadline>,
    /// Whether the owner has a stream open.
    pub(super) is_attached: bool,
    /// How long the owner needs to stop working after a stream has reported the loss.
    notice: Duration,
    /// When the owner last showed that it is alive.
    last_activity: Instant,
    /// The latest expiry that was reported to the owner (rule: Reported expiries).
    reported_expiry: Instant,
    /// The configuration at the time of the grant or of the owner's last renewal.
    config: Arc<SlotConfig>,
}

impl ActiveLease {
    pub(super) fn new(
        now: Instant,
        id: LeaseRef,
        token: FencingToken,
        waiter: LocalWaiter,
        config: Arc<SlotConfig>,
    ) -> Self {
        let LocalWaiter {
            id: _,
            arrived_at: _,
            wait_until: _,
            max_hold,
            owner,
            ttl,
            kind,
            mode,
            renew,
            is_attached,
            is_try_lock: _,
            skips_if_held: _,
        } = waiter;

        Self {
            id,
            token,
            kind,
            mode,
            ttl,
            owner,
            granted_at: now,
            max_hold,
            manual_deadline: (renew == RenewMode::Manual).then(|| Deadline::after(now, ttl)),
            orphan_deadline: None,
            is_attached,
            notice: DEFAULT_NOTICE,
            last_activity: now,
            reported_expiry: now,
            config,
        }
    }

    /// Returns when and why the lease will end, assuming that the hold lasts that long.
    fn end_with_reason(&self) -> (Instant, LossReason) {
        let mut end = self.granted_at.saturating_add(self.max_hold);
        let mut reason = LossReason::MaxHold;

        if let Some(deadline) = self.manual_deadline.or(self.orphan_deadline)
            && deadline.instant() < end
        {
            end = deadline.instant();
            reason = LossReason::NotRenewed;
        }
        if let Some(idle_end) = self.idle_limit_reached_at()
            && idle_end < end
        {
            end = idle_end;
            reason = LossReason::Idle;
        }

        (end, reason)
    }

    /// Returns when the lease reaches its idle limit, or `None` if no idle limit applies.
    fn idle_limit_reached_at(&self) -> Option<Instant> {
        if self.manual_deadline.is_some() || self.is_attached {
            return None;
        }

        let default = (self.max_hold == Duration::MAX).then_some(DEFAULT_IDLE_LIMIT);
        let limit = self.config.idle_limit.or(default)?;
        // An expiry that was reported while a stream was open remains binding after it closes.
        Some(
            self.last_activity
                .saturating_add(limit)
                .max(self.reported_expiry),
        )
    }

    /// Returns when the lease will end, assuming that the hold lasts that long.
    pub(super) fn ends_at(&self) -> Instant {
        let (end, _reason) = self.end_with_reason();
        end
    }

    /// Returns the instant until which the owner may rely on the lease, as known at `now`.
    ///
    /// An automatically renewed lease is valid for at most one ttl ahead, even if the hold lasts
    /// longer. The result is never later than the hold's deadline, and otherwise never earlier than
    /// the reported expiry.
    pub(super) fn deadline(&self, now: Instant, hold_deadline: Deadline) -> Deadline {
        let mut end = self.ends_at();
        if self.manual_deadline.is_none() {
            end = end.min(Deadline::after(now, self.ttl).instant());
        }
        Deadline::at(end.max(self.reported_expiry).min(hold_deadline.instant()))
    }

    /// Records that `until` was reported to the owner as the lease's expiry.
    pub(super) fn record_reported_expiry(&mut self, until: Instant) {
        self.reported_expiry = self.reported_expiry.max(until);
    }

    /// Returns the lease's [deadline](Self::deadline), and records that its owner is told of it.
    pub(super) fn report_deadline(&mut self, now: Instant, hold_deadline: Deadline) -> Deadline {
        let deadline = self.deadline(now, hold_deadline);
        self.record_reported_expiry(deadline.instant());
        deadline
    }

    /// Returns until when the key must stay reserved if the sidecar ends this lease at `now`. An
    /// owner with an open stream is notified, and needs only its notice. Any other owner relies on
    /// the reported expiry.
    pub(super) fn reserved_until(&self, now: Instant) -> Instant {
        if self.kind == LeaseKind::Gate {
            now
        } else if self.is_attached {
            self.reported_expiry.min(now.saturating_add(self.notice))
        } else {
            self.reported_expiry
        }
    }

    pub(super) fn extend_notice(&mut self, notice: Duration) {
        self.notice = self.notice.max(notice);
    }

    /// Returns the reason why the lease has ended by `now`, or `None` if it has not.
    pub(super) fn end_reason(&self, now: Instant) -> Option<LossReason> {
        let (end, reason) = self.end_with_reason();
        (now >= end).then_some(reason)
    }

    /// Records that the owner is alive, which restarts the idle limit and cancels the orphan
    /// deadline.
    pub(super) fn record_activity(&mut self, now: Instant) {
        self.last_activity = now;
        self.orphan_deadline = None;
    }

    pub(super) fn attach(&mut self, now: Instant, is_attached: bool) {
        self.is_attached = is_attached;
        self.record_activity(now);
    }

    /// Records that the owner has probably died, no later than `since`. The lease then ends one ttl
    /// from now, but not before its reported expiry. Any activity after `since` shows that the
    /// owner is alive, and cancels this.
    pub(super) fn mark_orphaned(&mut self, now: Instant, since: Instant) {
        let can_be_orphaned = self.manual_deadline.is_none() && !self.is_attached;
        if can_be_orphaned && self.orphan_deadline.is_none() && self.last_activity <= since {
            let reported = Deadline::at(self.reported_expiry);
            self.orphan_deadline = Some(reported.max(Deadline::after(now, self.ttl)));
        }
    }

    /// Returns whether the owner has probably died.
    pub(super) const fn is_orphaned(&self) -> bool {
        self.orphan_deadline.is_some()
    }

    /// Applies a renewal by the owner, and switches the lease to the current configuration.
    pub(super) fn renew(&mut self, now: Instant, ttl: Option<Ttl>, config: Arc<SlotConfig>) {
        self.ttl = ttl.unwrap_or(self.ttl);
        self.config = config;
        self.record_activity(now);

        if let Some(deadline) = &mut self.manual_deadline {
            // A shorter ttl does not shorten the lease, because the owner may miss this response
            // and keep relying on the previous one.
            *deadline = (*deadline).max(Deadline::after(now, self.ttl));
        }
    }

    /// Changes the maximum lifetime, but not so that the lease ends before its reported expiry.
    pub(super) fn set_max_hold(&mut self, max_hold: Duration) {
        self.max_hold = max_hold.max(self.reported_expiry.saturating_since(self.granted_at));
    }

    /// Returns how long the key stays closed if this lease ends without a release.
    pub(super) fn lock_delay(&self) -> Duration {
        self.config.lock_delay_for(self.kind)
    }
}

/// A lease that has ended without an orderly release, and for which the key stays closed.
#[derive(Clone, Copy, Debug)]
pub(super) struct EndedLease {
    pub(super) id: LeaseRef,
    /// Until when its owner may still be working.
    pub(super) reserved_until: Instant,
    /// How long the key stays closed after that.
    pub(super) lock_delay: Duration,
}

impl EndedLease {
    pub(super) fn closed_until(&self) -> Instant {
        self.reserved_until.saturating_add(self.lock_delay)
    }
}
