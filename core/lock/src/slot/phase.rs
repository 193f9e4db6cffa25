//! The state of a slot at the backend.

use std::time::Duration;

use crate::{
    backend::{HoldGrant, RemoteWaiter},
    lease::{LockMode, QueueOrder},
    name::{HoldId, Owner},
    time::{Deadline, Instant, Ttl},
    token::{BackendToken, FencingToken},
};

/// The state of a slot at the backend.
#[derive(Clone, Debug)]
pub(super) enum Phase {
    /// The slot has neither a hold nor a place in the queue.
    Free {
        /// The earliest time of the next attempt, after one that failed.
        retry_at: Option<Instant>,
    },
    /// An acquire is in flight.
    Asking(AttemptState),
    /// The attempt has a place in the queue, or an unknown outcome: it may have been granted.
    Waiting {
        attempt: AttemptState,
        /// When to ask again at the latest.
        ask_at: Instant,
        /// The number of places ahead, as the backend last reported.
        ahead: Option<u32>,
    },
    /// The slot has a hold, valid until its deadline.
    Holding(Hold),
    /// A release is in flight, with the next attempt in the same call.
    Releasing {
        hold: AttemptState,
        next: Option<AttemptState>,
    },
    /// An attempt may have left a hold or a place at the backend, which must be removed.
    Abandoning {
        attempt: AttemptState,
        /// The instant after which no effect of the attempt remains.
        until: Instant,
        /// When to call the backend (again).
        ask_at: Instant,
        failures: u32,
        /// An attempt that may have a place in the queue, to continue with afterwards.
        then: Option<AttemptState>,
    },
}

/// How long a try-lock waits for a hold in its way, whose release may not have reached the server yet. It waits for two round trips
/// if they take longer.
pub(super) const LOOK: Duration = Duration::from_millis(10);
/// How long it waits if the hold may be idle, so that its sidecar can release it. Law 10 allows twice this time. The hand-over
/// takes five round trips, so where calls are slow, it waits for [`HAND_OVER`] of them, up to [`MAX_IDLE_LOOK`].
pub(super) const IDLE_LOOK: Duration = Duration::from_millis(50);
pub(super) const HAND_OVER: u32 = 8;
pub(super) const MAX_IDLE_LOOK: Duration = Duration::from_millis(500);

/// An attempt to acquire the key, under one id.
#[derive(Clone, Debug)]
pub(super) struct AttemptState {
    pub(super) id: HoldId,
    pub(super) mode: LockMode,
    /// The ttl of its calls. It never decreases, because calls may arrive out of order, and the last to arrive must not
    /// shorten the hold.
    pub(super) ttl: Ttl,
    pub(super) owner: Owner,
    /// When the waiter that it is for arrived. Its place in the queue counts from then.
    pub(super) arrived: Instant,
    /// `Fifo` whatever the policy says if it follows a hold that was released for older waiters of other sidecars.
    pub(super) order: QueueOrder,
    /// Whether one of its calls asked for a place in the queue.
    pub(super) is_placed: bool,
    /// Whether the hold may be kept without a lease, because this sidecar used the key just before, and no other did since.
    pub(super) may_idle: bool,
    /// How long that place lasts at most after the call.
    pub(super) keep: Duration,
    /// When its last call began.
    pub(super) called: Instant,
    /// The number of that call among the attempt's acquires.
    pub(super) request: u32,
    /// When the first call began that may have been granted. The token was assigned no earlier.
    pub(super) first_called: Instant,
    /// Its calls in a row that did not end in a grant.
    pub(super) failures: u32,
    /// Whether the answer to one of its acquires never arrived. That acquire may still reach the backend, and must then
    /// find the attempt abandoned.
    pub(super) has_unanswered_acquire: bool,
    /// The end of the `minHold` of its hold's last lease.
    pub(super) rests_until: Instant,
}

impl AttemptState {
    /// The instant after which nothing of it is left at the backend. A call without an answer may arrive as late as its
    /// ttl allows, and then acquire or extend the hold for another ttl. A place may be granted the key until it ends.
    pub(super) fn gone_at(&self) -> Instant {
        let ttl = self.ttl.as_duration();
        self.called.saturating_add(ttl.max(self.keep) + ttl)
    }

    /// Abandons it, from now on until no effect of it can remain.
    pub(super) fn abandoned(self, now: Instant, then: Option<Self>) -> Phase {
        self.abandoned_at(now, then)
    }

    /// Abandons it, with the first call at `ask_at`, but not within its `minHold`.
    pub(super) fn abandoned_at(self, ask_at: Instant, then: Option<Self>) -> Phase {
        let (until, ask_at) = (self.gone_at(), ask_at.max(self.rests_until));
        Phase::Abandoning {
            attempt: self,
            until,
            ask_at,
            failures: 0,
            then,
        }
    }
}

/// A hold of this slot.
#[derive(Clone, Debug)]
pub(super) struct Hold {
    /// The attempt that acquired it.
    pub(super) attempt: AttemptState,
    pub(super) token: BackendToken,
    pub(super) session: u64,
    pub(super) deadline: Deadline,
    /// The ttl of the last successful acquire or renewal.
    pub(super) ttl: Ttl,
    /// How long that call extended the hold: the ttl, or less if the server keeps it for a shorter time.
    pub(super) kept: Duration,
    pub(super) served: u16,
    /// The number of leases granted while a remote waiter was waiting.
    pub(super) passes: u8,
    pub(super) is_uncertain: bool,
    /// When there was last a reason to doubt that the backend still has the hold. A renewal that began later confirms
    /// it.
    pub(super) doubted: Option<Instant>,
    /// When the first call began that may have assigned the token. A shared lease that was requested later needs a new
    /// token, because other sidecars may have been granted larger ones since.
    pub(super) token_since: Instant,
    /// Whether the renewal in flight asks for a new token.
    pub(super) is_token_awaited: bool,
    pub(super) renew_at: Instant,
    pub(super) renew_failures: u32,
    /// The renewals whose answer never arrived. They may still reach the backend and extend the hold, also after a later
    /// one was answered.
    pub(super) unanswered_renewals: u32,
    /// Since when it has no lease.
    pub(super) idle_since: Instant,
    /// Whether it is kept while it has no lease: this sidecar used the key again soon, and no other sidecar wanted it
    /// in between.
    pub(super) is_retained: bool,
}

impl Hold {
    pub(super) fn new(now: Instant, attempt: AttemptState, granted: HoldGrant) -> Self {
        let HoldGrant {
            token,
            previous: _,
            session,
            valid_for,
            wanted: _,
        } = granted;
        Self {
            deadline: Deadline::within(attempt.called, attempt.ttl, valid_for),
            ttl: attempt.ttl,
            kept: kept(attempt.ttl, valid_for),
            renew_at: renewal(attempt.id, attempt.called, kept(attempt.ttl, valid_for)),
            token_since: attempt.first_called,
            attempt,
            token,
            session,
            served: 0,
            passes: 0,
            is_uncertain: false,
            doubted: None,
            is_token_awaited: false,
            renew_failures: 0,
            unanswered_renewals: 0,
            idle_since: now,
            is_retained: false,
        }
    }

    /// The token of the next lease; `None` if all are used.
    pub(super) fn next_token(&self) -> Option<FencingToken> {
        self.token.lease(self.served)
    }

    /// Applies a successful renewal that began at `called`, with the new token if one was requested. The server keeps
    /// the hold for `valid_for`, as in [`HoldGrant::valid_for`].
    pub(super) fn extended(
        &mut self,
        called: Instant,
        token: Option<BackendToken>,
        valid_for: Option<Duration>,
    ) {
        // A renewal that other holds share may be older than the last call for this one.
        let deadline = Deadline::within(called, self.attempt.ttl, valid_for);
        self.deadline = self.deadline.max(deadline);
        self.ttl = self.attempt.ttl;
        self.kept = kept(self.attempt.ttl, valid_for);
        self.renew_at = renewal(self.attempt.id, called, self.kept);
        self.renew_failures = 0;
        self.doubted = self.doubted.filter(|since| *since > called);
        self.renew_at = self.doubted.unwrap_or(self.renew_at);
        self.is_uncertain &= self.doubted.is_some();
        if let Some(token) = token {
            self.token = token;
            self.served = 0;
        }
        if token.is_some() || std::mem::take(&mut self.is_token_awaited) {
            // A backend that returns no new token does not order shared tokens across sidecars, so the old one remains
            // good.
            self.token_since = called;
        }
    }

    /// Notes an event at `now` after which the backend may no longer have the hold.
    pub(super) fn doubt(&mut self, now: Instant) {
        self.doubted = Some(now);
        self.renew_at = now;
    }

    /// Whether a lease that was requested at `arrived` needs a new token first.
    pub(super) fn is_token_old(&self, arrived: Instant) -> bool {
        self.attempt.mode == LockMode::Shared && arrived > self.token_since
    }

    /// The part of `ttl` that a renewal can bring.
    pub(super) fn reach(&self, ttl: Ttl) -> Duration {
        Deadline::validity(ttl).min(self.kept)
    }

    /// Whether a lease of `ttl` can start without a renewal: at least half of what a renewal brings must be left.
    pub(super) fn is_fresh_for(&self, now: Instant, ttl: Ttl) -> bool {
        self.ttl >= ttl && self.deadline.remaining(now) >= self.reach(ttl) / 2
    }

    /// Whether less than an eighth of its time is left. A renewal might then be answered after the deadline, when the
    /// local waiters would have neither the hold nor a place in the queue.
    pub(super) fn is_ending(&self, now: Instant) -> bool {
        self.deadline.remaining(now) < self.reach(self.attempt.ttl) / 8
    }
}

/// When to renew a hold that the server keeps for `kept` after `called`: after almost a third of that time.
///
/// The instants of a process are multiples of a power of two, at most 1/32 of that time, so holds of similar ttls are renewed
/// together. Each process has its own phase, because the sidecars of a machine share a clock.
fn renewal(hold: HoldId, called: Instant, kept: Duration) -> Instant {
    let most = u64::try_from(kept.as_millis() / 32).unwrap_or(u64::MAX);
    let grain = most.checked_ilog2().map_or(0, |bits| 1 << bits);
    let phase = hold.process() % grain.max(1);
    called
        .saturating_add(kept / 3)
        .round_down(Duration::from_millis(grain), Duration::from_millis(phase))
}

/// How long the server keeps a hold, at most its ttl.
fn kept(ttl: Ttl, valid_for: Option<Duration>) -> Duration {
    valid_for.map_or(ttl.as_duration(), |kept| kept.min(ttl.as_duration()))
}

/// The oldest waiter of another sidecar that this one knows of.
#[derive(Clone, Copy, Debug)]
pub(super) struct Remote {
    pub(super) mode: LockMode,
    /// When it arrived, on this machine's clock.
    pub(super) since: Instant,
    /// When this sidecar learned of it.
    pub(super) noted: Instant,
}

impl Remote {
    pub(super) fn new(now: Instant, mode: LockMode, age: Duration) -> Self {
        Self {
            mode,
            since: now.saturating_sub(age),
            noted: now,
        }
    }

    /// Creates it from the answer to a call that began at `called`. The backend measured the age at some moment after
    /// that. The earliest moment counts, because a later one would let younger local waiters overtake; if the order is
    /// in doubt, the backend decides.
    pub(super) fn answered(now: Instant, called: Instant, wanted: RemoteWaiter) -> Self {
        Self {
            noted: now,
            ..Self::new(called, wanted.mode, wanted.age)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::name::HoldIdGenerator;

    /// The number of instants at which a process renews holds that it acquired within `span`, one each millisecond.
    fn renewals(process: u64, kept: Duration, span: u64) -> usize {
        let mut ids = HoldIdGenerator::new(process, 1);
        let mut instants = std::collections::BTreeSet::new();
        for millis in 0..span {
            let called = Instant::from_nanos(77_777_777_777 + millis * 1_000_000);
            let at = renewal(ids.next_id(), called, kept);
            let after = at.saturating_since(called);
            assert!(
                after <= kept / 3 && after >= kept * 9 / 32,
                "{after:?} of {kept:?}"
            );
            instants.insert(at);
        }
        instants.len()
    }

    #[test]
    fn holds_are_renewed_together() {
        for process in [0, 1, 77, u64::MAX] {
            assert!(renewals(process, Duration::from_secs(10), 10_000) <= 41);
            assert!(renewals(process, Duration::from_millis(100), 1_000) <= 501);
        }
    }
}
